package trypact

import (
	"context"
	"time"
)

const (
	// The SQLSTATE of the routines if a public role has all privileges on their tables, and the
	// participant's role cannot revoke them.
	exposedTables     = "TP001"
	startCheckTimeout = 2 * time.Second
)

// keepTablesPrivate lets the routines revoke what the restore of a dump has granted to public roles.
// It returns only their refusal, because a participant must start while its database is down. The
// first call of each connection makes the same check.
func (p *Participant[Tx]) keepTablesPrivate() error {
	ctx, cancel := context.WithTimeout(context.Background(), startCheckTimeout)
	defer cancel()
	refusal := make(chan error, 1)
	go func() {
		defer close(refusal)
		for name, each := range p.databases.byName.Range {
			call := Envelope{Database: name.(string), Operation: OperationInspect}
			if err := each.(*fence[Tx]).requireRoutines(ctx, call); hasCode(err, exposedTables) {
				refusal <- err
				return
			}
		}
	}()
	select {
	case err := <-refusal:
		return err
	case <-ctx.Done(): // LocalTransactions may ignore ctx
		return nil
	}
}

func (f *fence[Tx]) requireRoutines(ctx context.Context, call Envelope) (err error) {
	defer recoverInto(&err)
	return f.transact(ctx, call, func(_ Tx, conn Conn) error {
		_, err := conn.call(ctx, "trypact_require", routinesVersion)
		return err
	})
}
