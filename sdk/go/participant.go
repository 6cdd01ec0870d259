package trypact

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"math"
	"net/http"
	"strings"
	"time"
)

const (
	// Above the largest call, with its payload and the results of earlier steps.
	bodyBytesMax = 2 << 20
	// The unsigned body with which the coordinator checks the URL. Its rejection is not logged.
	ping = "{}"
)

// Participant is the [http.Handler] for the calls of the coordinator. Add its actions with [TCC],
// [Saga] and [Message], and set its fields, before it serves requests. Handlers receive a Tx.
type Participant[Tx any] struct {
	Logger *slog.Logger // receives the cause of each failed call
	Client *Client      // reports completed operations

	databases *Databases[Tx]
	database  func(context.Context, Envelope) (string, error) // nil with a single database
	key       []byte
	handlers  map[route]TryHandler[Tx, json.RawMessage]
	refusals  []refusalRule
}

// NewParticipant returns a participant whose handlers run in transactions of db, which must have
// the routines of the fence. It fails if the signing secret is malformed. With an empty
// secret, it logs a warning and the participant rejects all calls.
func NewParticipant(db *sql.DB, dialect Dialect, secret string) (*Participant[*sql.Tx], error) {
	return withFence(&fence[*sql.Tx]{transactions: SQLTransactions(db, dialect), isBuiltIn: true}, secret)
}

// NewParticipantWith is [NewParticipant] for the transactions of another driver or an ORM.
func NewParticipantWith[Tx any](
	transactions Transactions[Tx], secret string,
) (*Participant[Tx], error) {
	return withFence(&fence[Tx]{transactions: transactions}, secret)
}

func withFence[Tx any](only *fence[Tx], secret string) (*Participant[Tx], error) {
	var databases Databases[Tx]
	databases.fences.Store("", only)
	return newParticipant(&databases, secret)
}

func newParticipant[Tx any](databases *Databases[Tx], secret string) (*Participant[Tx], error) {
	key, err := keyOf(secret)
	if err != nil {
		return nil, err
	}
	return &Participant[Tx]{
		Logger:    slog.Default(),
		Client:    NewClient(),
		databases: databases,
		key:       key,
		handlers:  map[route]TryHandler[Tx, json.RawMessage]{},
	}, nil
}

// ServeHTTP verifies a call, runs its handler unless the fence has the answer, and responds.
func (p *Participant[Tx]) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	reject := func(status int, err error) {
		p.Logger.Warn("trypact: a request is rejected", "peer", r.RemoteAddr, "error", err)
		http.Error(w, err.Error(), status)
	}
	if r.Method != http.MethodPost {
		w.Header().Set("Allow", http.MethodPost)
		http.Error(w, "a call is a POST request", http.StatusMethodNotAllowed)
		return
	}
	var envelope struct {
		Envelope
		Participant string // of an inspection
		Tried       bool   // of a Cancel
		Payload     json.RawMessage
		Shared      []sharedResult `json:"shared_results"`
	}
	body, err := io.ReadAll(io.LimitReader(r.Body, bodyBytesMax+1))
	if err != nil {
		reject(http.StatusBadRequest, err)
	} else if len(body) > bodyBytesMax {
		reject(http.StatusRequestEntityTooLarge, errors.New("the body is larger than 2 MiB"))
	} else if string(body) == ping {
		w.WriteHeader(http.StatusUnauthorized)
	} else if err := verify(p.key, r.Header, body, time.Now()); err != nil {
		reject(http.StatusUnauthorized, fmt.Errorf("invalid_signature: %w", err))
	} else if json.Unmarshal(body, &envelope) != nil || envelope.Payload == nil {
		reject(http.StatusBadRequest, errors.New("the body is not a call"))
	} else {
		call := envelope.Envelope
		call.Payload, call.TraceParent = envelope.Payload, r.Header.Get("traceparent")
		call.sharedResults = envelope.Shared
		answer, err := p.answer(r.Context(), call, envelope.Tried, envelope.Participant, string(body))
		p.respond(w, call, answer, err)
	}
}

var errNoHandler = errors.New("no handler serves this action, kind and operation")

func (p *Participant[Tx]) serves(participant string) bool {
	for at := range p.handlers {
		if strings.HasPrefix(at.action, participant+".") {
			return true
		}
	}
	return false
}

func (p *Participant[Tx]) answer(
	request context.Context, call Envelope, isTried bool, participant, body string,
) (string, error) {
	handler := p.handlers[route{call.Action, call.Kind, call.Operation}]
	// trypact_enter answers an inspection, so that needs no handler.
	if handler == nil && !(call.Operation == "inspect" && p.serves(participant)) {
		return "", errNoHandler
	} else if p.database != nil && call.Database == "" {
		return p.choose(request, call, isTried)
	}
	fence, err := p.databases.fence(call.Database)
	if err != nil {
		return "", err
	}
	// A disconnect ends the wait for a connection or a lock, but not the handler. Otherwise a
	// handler that is slower than the coordinator's timeout could never succeed.
	ctx, cancel := context.WithCancel(context.WithoutCancel(request))
	defer cancel()
	detach := context.AfterFunc(request, cancel)
	defer detach()
	if err := fence.checkRollback(ctx, call); err != nil {
		return "", err
	}
	var answer string
	var hasRun bool // Transactions may repeat its work, as after a deadlock
	attempt := func(wait string, isLast bool) error {
		limited := strings.Replace(body, "{", `{"lock_wait":"`+wait+`",`, 1)
		defer func() { call.callbacks.run(p.Logger) }()
		return fence.transact(ctx, call, func(tx Tx, conn Conn) (err error) {
			call.callbacks.run(p.Logger) // of an earlier run, whose locks this one needs
			call.callbacks = &callbacks{}
			if call.Operation == "inspect" { // so that a ping reports outdated routines
				if _, err := conn.call(ctx, "trypact_require", routinesVersion); err != nil {
					return err
				}
			}
			if answer, err = conn.call(ctx, "trypact_enter", limited); answer != "" || err != nil {
				return err
			}
			if !hasRun && !detach() {
				return request.Err()
			}
			hasRun = true
			run := handlerRun{body: body, wait: wait, isLast: isLast, started: time.Now()}
			answer, err = p.run(ctx, tx, conn, handler, call, run)
			return err
		})
	}
	err = fence.lockWaits.limit(call, body, func(wait string) error {
		for runs := 1; ; runs++ {
			if err := attempt(wait, runs == doubtfulRunsMax); err != errDoubtfulRefusal {
				return err
			}
		}
	})
	if hasRun && err == nil && !fence.isBuiltIn {
		return fence.checkCommit(ctx, call, "trypact_enter", body)
	}
	if refusal := (*Refusal)(nil); errors.As(err, &refusal) {
		routine := "trypact_refuse"
		if refusal.Failed {
			routine = "trypact_fail"
		}
		err = fence.transact(ctx, call, func(tx Tx, conn Conn) (err error) {
			answer, err = conn.call(ctx, routine, body, refusal.Reason)
			return err
		})
	}
	return answer, err
}

// run calls a handler after trypact_enter, and returns the answer.
func (p *Participant[Tx]) run(
	ctx context.Context, tx Tx, conn Conn,
	handler TryHandler[Tx, json.RawMessage], call Envelope, run handlerRun,
) (string, error) {
	call.tryResult = func() (string, error) { return conn.call(ctx, "trypact_try_result", run.body) }
	result, err := handler(scope{isHandler: true, traceParent: call.TraceParent}.bind(ctx), tx, call)
	if call.Operation == "try" {
		err = p.orRefusal(err)
	}
	if misplaced, isError := result.(error); isError && err == nil {
		err = misplaced // `return Refuse(...), nil` compiles, and must not become a success
	}
	return store(ctx, conn, run.body, result, run.check(ctx, conn, err))
}

// store writes what a handler has returned to the fence, and returns the answer.
func store(ctx context.Context, conn Conn, body string, result any, err error) (string, error) {
	if errors.Is(err, ErrPending) {
		return conn.call(ctx, "trypact_pending", body)
	} else if err != nil {
		return "", err
	}
	result, expiresAt := splitExpiry(result)
	encoded, err := encode(result)
	if err != nil {
		return "", err
	} else if isFalse(encoded) { // only the handler of a Try has a result
		return "", errFalseResult
	} else if expiresAt != "" {
		return conn.call(ctx, "trypact_ok_until", body, string(encoded), expiresAt)
	}
	return conn.call(ctx, "trypact_ok", body, string(encoded))
}

var errFalseResult = errors.New(
	"the result is false, which is no success; to refuse, use trypact.Refuse(reason)")

// isFalse reports whether a result reads as a failure: false, or an object with "ok": false.
func isFalse(result []byte) bool {
	var fields struct{ Ok json.RawMessage }
	_ = json.Unmarshal(result, &fields)
	return string(result) == "false" || string(fields.Ok) == "false"
}

func splitExpiry(result any) (any, string) {
	if pointer, _ := result.(*Expiring); pointer != nil {
		result = *pointer
	}
	if expiring, expires := result.(Expiring); expires {
		return expiring.Result, expiring.At.UTC().Format("2006-01-02T15:04:05.000000Z")
	}
	return result, ""
}

func (p *Participant[Tx]) respond(w http.ResponseWriter, call Envelope, answer string, err error) {
	if later := RetryLater(0); errors.As(err, &later) {
		seconds := max(0, int(math.Ceil(time.Duration(later).Seconds())))
		w.Header().Set("Retry-After", fmt.Sprint(seconds))
		w.WriteHeader(http.StatusServiceUnavailable)
		return
	} else if errors.Is(err, errLocked) {
		if err != errLocked { // the call has run
			p.Logger.Warn("trypact: a lock wait has failed", "xid", call.Xid, "error", err)
		}
		w.Header().Set("Retry-After", fmt.Sprint(waiterDelaySeconds(call.Attempt)))
		answer = fmt.Sprintf(`{"retry": %q}`, errLocked)
	} else if err != nil {
		p.Logger.Error("trypact: a call has failed", "xid", call.Xid, "branch", call.BranchID,
			"action", call.Action, "operation", call.Operation, "database", call.Database, "error", err)
		answer = failureOf(err)
	}
	var keys struct{ Pending, Retry, Error any }
	_ = json.Unmarshal([]byte(answer), &keys)
	w.Header().Set("Content-Type", "application/json")
	if keys.Error != nil {
		w.WriteHeader(http.StatusInternalServerError)
	} else if keys.Retry != nil {
		w.WriteHeader(http.StatusServiceUnavailable)
	} else if keys.Pending != nil {
		w.WriteHeader(http.StatusAccepted)
	}
	_, _ = io.WriteString(w, answer)
}

// The errors of [Participant.Complete] for an operation that is not pending. Nothing was written.
var (
	// ErrTooEarly means that the handler has not committed yet. Repeat the completion later.
	ErrTooEarly = errors.New("trypact: the operation is not pending yet")
	// ErrAlreadyCompleted means that the operation already has its result or its refusal.
	ErrAlreadyCompleted = errors.New("trypact: the operation is already complete")
	// ErrCancelled means that the branch was cancelled, so the result is no longer needed.
	ErrCancelled = errors.New("trypact: the branch was cancelled before its completion")
)

// notPending has the errors for the results of trypact_finish that have written nothing.
var notPending = map[string]error{
	"too_early": ErrTooEarly, "already_completed": ErrAlreadyCompleted, "cancelled": ErrCancelled,
}

var errNotUndone = errors.New("trypact: the Try stays pending, because its refusal would keep " +
	"its writes: no Cancel follows a pivot or a step after it; allowed: an effect that undoes " +
	"these writes, or that does nothing if there are none")

const oldCoordinator = "trypact: the branch may keep its reservation: the coordinator is older " +
	"than this service, and before 0.3 it sends no Cancel to a declined Try; upgrade it"

// cancelsDeclined reports whether the reply to a report promises the Cancel of a declined Try.
func cancelsDeclined(reply []byte) bool {
	var fields struct {
		CancelsDeclined bool `json:"cancels_declined"`
	}
	return json.Unmarshal(reply, &fields) == nil && fields.CancelsDeclined
}

// Complete ends a pending operation with a result or a [Refusal], and runs effect, unless it is
// nil, in the same local transaction. The Cancel of a refused Try undoes its writes, so effect runs
// with a refusal only if no Cancel follows: for a pivot, and for any operation but Try. The Try of
// a pivot therefore cannot be refused with a nil effect, and stays pending after that error.
//
// It fails with [ErrTooEarly], [ErrAlreadyCompleted] or [ErrCancelled] if the operation is not
// pending. A failed report is only logged, because the coordinator's next call gets the answer too.
func (p *Participant[Tx]) Complete(
	ctx context.Context, key Key, result any, effect func(Tx) error,
) error {
	fence, err := p.databases.fence(key.Database)
	if err != nil {
		return fmt.Errorf("trypact: the key must have the Database of its call: %w", err)
	}
	result, expiresAt := splitExpiry(result)
	_, isError := result.(error)
	if encoded, err := encode(result); err != nil && !isError {
		return err
	} else if isFalse(encoded) {
		return errFalseResult
	}
	answer := map[string]any{"ok": result}
	if expiresAt != "" {
		answer["expires_at"] = expiresAt
	} else if err, isError := result.(error); isError {
		var refusal *Refusal
		if !errors.As(err, &refusal) {
			return fmt.Errorf("trypact: the result is an error, but not a Refusal: %w", err)
		}
		answer = map[string]any{"refused": refusal.Reason, "failed": refusal.Failed}
	}
	encoded, err := json.Marshal(answer)
	if err != nil {
		return err
	}
	call := Envelope{Key: key}
	if err := fence.checkRollback(ctx, call); err != nil {
		return err
	}
	args := []any{key.Xid, key.BranchID, key.Operation, string(encoded)}
	isDeclined := isError && key.Operation == "try"
	err = fence.transact(ctx, call, func(tx Tx, conn Conn) error {
		outcome, err := conn.call(ctx, "trypact_finish", args...)
		if notPending[outcome] != nil {
			return notPending[outcome]
		}
		if outcome == "completed" && effect == nil && isDeclined {
			return errNotUndone
		}
		if outcome != "completed" || effect == nil {
			return err
		}
		return conn.unbroken(ctx, func() error {
			started := time.Now()
			if err := effect(tx); err != nil || !conn.hasIgnoredTimeout(ctx, time.Since(started)) {
				return err
			}
			return errIgnoredTimeout
		})
	})
	if err == nil && !fence.isBuiltIn {
		_, err = fence.checkCommit(ctx, call, "trypact_finish", args...)
	}
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, briefTimeout)
	defer cancel()
	answer["operation"] = key.Operation
	path := branchPath(key.BranchID) + "/report"
	reply, err := p.Client.send(ctx, "POST", key.Xid, path, answer, "accepted")
	if err != nil {
		p.Logger.Warn("trypact: a report has failed", "xid", key.Xid, "error", err)
	} else if isDeclined && !cancelsDeclined(reply) {
		p.Logger.Warn(oldCoordinator, "xid", key.Xid, "branch_id", key.BranchID)
	}
	return nil
}
