package trypact

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"slices"
	"sync"
)

var databaseName = regexp.MustCompile(`^[A-Za-z0-9_.-]{1,64}$`)

// Databases has a database for each tenant or shard, each with the routines of the fence. The zero
// value is empty, and its methods may be called while a participant serves requests.
type Databases[Tx any] struct {
	byName sync.Map // of *fence[Tx]; the single database of a participant has the empty name
}

// Set adds or replaces a database, without connecting to it. It fails if the name is malformed.
func (d *Databases[Tx]) Set(name string, transactions LocalTransactions[Tx]) error {
	if !databaseName.MatchString(name) {
		return fmt.Errorf("trypact: the database name %q does not match %s", name, databaseName)
	}
	d.byName.Store(name, &fence[Tx]{transactions: transactions})
	return nil
}

// Delete removes a database. Its open branches wait until it is added again.
func (d *Databases[Tx]) Delete(name string) { d.byName.Delete(name) }

func (d *Databases[Tx]) names() []string {
	names := []string{}
	d.byName.Range(func(name, _ any) bool {
		names = append(names, name.(string))
		return true
	})
	slices.Sort(names)
	return names
}

// NewParticipantOf is [NewParticipantWith] for several databases. The function database returns
// the name for a new branch, or a [Refusal]; P has the fields that it reads from the payloads.
// The coordinator stores the name, so that all operations of the branch reach the same database.
func NewParticipantOf[Tx, P any](
	databases *Databases[Tx], database func(context.Context, Call[P]) (string, error), secret string,
) (*Participant[Tx], error) {
	p, err := newParticipant(databases, secret)
	if err != nil {
		return nil, err
	}
	p.database = func(ctx context.Context, raw Envelope) (name string, err error) {
		defer recoverInto(&err)
		call, err := decodeCall[P](raw)
		if err != nil {
			return "", err
		}
		return database(ctx, call)
	}
	return p, nil
}

// choose answers a request that names no database yet, and opens no transaction.
func (p *Participant[Tx]) choose(ctx context.Context, call incomingCall) (string, error) {
	if call.Operation == OperationInspect {
		return jsonOf(map[string]any{"databases": p.databases.names()})
	}
	name, err := p.database(ctx, call.Envelope)
	if _, isKnown := p.databases.byName.Load(name); isKnown && err == nil {
		return jsonOf(map[string]any{"database": name})
	}
	refusal := &Refusal{Reason: fmt.Sprintf("UNKNOWN_DATABASE: no database is named %.80q", name)}
	if err != nil {
		var isRefusal bool
		if refusal, isRefusal = errors.AsType[*Refusal](p.orRefusal(err)); !isRefusal {
			return "", err
		}
	}
	if call.Operation == OperationCancel && !call.isTried {
		return `{"ok": null}`, nil // a Try runs only after the coordinator has stored a name
	}
	return jsonOf(wireRefusal{Reason: refusal.Reason, Failed: true})
}
