package trypact

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strconv"
	"time"
)

// The errors of [Participant.Complete] for an operation that is not pending. Nothing was written.
var (
	// ErrCompletionTooEarly means that the handler has not committed yet. Retry the completion later.
	ErrCompletionTooEarly = errors.New("trypact: the operation is not pending yet")
	// ErrAlreadyCompleted means that the operation already has its result or its refusal, that the
	// key's run has its refusal, or that an operator has skipped it.
	ErrAlreadyCompleted = errors.New("trypact: the operation is already complete, or an operator has skipped it")
	// ErrCancelledBeforeCompletion means that the branch was cancelled, so the result is no longer needed.
	ErrCancelledBeforeCompletion = errors.New("trypact: the branch was cancelled before its completion")
)

// notPending has the errors for the results of trypact_finish that have written nothing.
var notPending = map[string]error{
	"too_early":         ErrCompletionTooEarly,
	"already_completed": ErrAlreadyCompleted,
	"cancelled":         ErrCancelledBeforeCompletion,
}

var errNotUndone = errors.New("trypact: the Try stays pending, because its refusal would keep " +
	"its writes: no Cancel follows a pivot or a step after it; pass an effect that undoes " +
	"these writes, or that does nothing if there are none")

// Complete ends a pending operation with a result or a [Refusal], and runs effect, unless it is
// nil, in the same local transaction. The Cancel of a refused Try undoes its writes, so effect runs
// with a refusal only if no Cancel follows: for a pivot, and for any operation but Try. The Try of
// a pivot therefore cannot be refused with a nil effect, and stays pending after that error.
//
// It fails with [ErrCompletionTooEarly], [ErrAlreadyCompleted] or [ErrCancelledBeforeCompletion] if
// the operation is not pending. A failed report is only logged, because a duplicate completion and the
// coordinator's next call get the stored answer too.
func (p *Participant[Tx]) Complete(
	ctx context.Context, key Key, result any, effect func(Tx) error,
) error {
	fence, err := p.fence(key.Database)
	if err != nil {
		return fmt.Errorf("trypact: the key must have the Database of its call: %w", err)
	}
	answer, err := completionOf(result)
	if err != nil {
		return err
	}
	switch err := fence.finish(ctx, key, answer, effect); {
	case err == ErrCompletionTooEarly:
		return p.whyNotPending(ctx, key)
	case err == ErrAlreadyCompleted:
		p.reportStored(ctx, fence, key) // the first report may have been lost
		return err
	case err != nil:
		return err
	}
	if key.Operation == OperationTry && string(answer.Ok) == "null" {
		// A null result keeps the provisional result, which only the row has.
		p.reportStored(ctx, fence, key)
	} else {
		p.report(ctx, key, answer)
	}
	return nil
}

// finish commits a completion together with its effect.
func (f *fence[Tx]) finish(ctx context.Context, key Key, answer completion, effect func(Tx) error) error {
	call := Envelope{Key: key}
	if err := f.checkRollback(ctx, call); err != nil {
		return err
	}
	runNumber := ""
	if key.RunNumber != 0 {
		runNumber = strconv.Itoa(key.RunNumber)
	}
	args := []any{key.Xid, key.BranchID, string(key.Operation), answer, runNumber}
	isDeclined := answer.Refused != nil && key.Operation == OperationTry
	err := f.transact(ctx, call, func(tx Tx, conn Conn) error {
		outcome, err := conn.call(ctx, "trypact_finish_run", args...)
		switch {
		case err != nil:
			return err
		case outcome != "completed":
			return notPending[outcome] // nil if a Cancel follows
		case effect != nil:
			return runEffect(ctx, conn, key, func() error { return effect(tx) })
		case isDeclined:
			return errNotUndone
		}
		return nil
	})
	if err == nil && !f.isBuiltIn {
		_, err = f.checkCommit(ctx, call, "trypact_finish_run", args...)
	}
	return err
}

// whyNotPending returns the error for a completion that the fence finds too early. The row may also
// be missing because it was cleaned up, and the coordinator then shows that the branch has ended.
func (p *Participant[Tx]) whyNotPending(ctx context.Context, key Key) error {
	ctx, cancel := context.WithTimeout(ctx, briefTimeout)
	defer cancel()
	transaction, err := p.Client.Get(ctx, key.Xid)
	if err != nil {
		return ErrCompletionTooEarly
	}
	switch transaction.stateOf(key.BranchID) {
	case BranchConfirmed, BranchRefused, BranchDelivered, BranchSkipped:
		return ErrAlreadyCompleted
	case BranchCancelled, BranchNotNeeded:
		if key.Operation == OperationTry || key.Operation == OperationConfirm {
			return ErrCancelledBeforeCompletion
		}
		return ErrAlreadyCompleted
	}
	return ErrCompletionTooEarly
}

// stateOf returns the state of a branch, or "" for an unknown id. After its retention a transaction
// has no branches, and its own state, which is confirmed or cancelled, stands for theirs.
func (o *Outcome) stateOf(branchID string) BranchState {
	if len(o.Branches) == 0 {
		return BranchState(o.State)
	}
	for _, branch := range o.Branches {
		if branch.ID == branchID {
			return branch.State
		}
	}
	return ""
}

// completion is the answer with which a pending operation ends.
type completion struct {
	ExpiresAt string          `json:"expires_at,omitempty"`
	Ok        json.RawMessage `json:"ok,omitempty"`
	Refused   *string         `json:"refused,omitempty"`
	Failed    bool            `json:"failed,omitempty"`
	Operation Operation       `json:"operation,omitempty"` // only in the report
}

func completionOf(result any) (completion, error) {
	result, expiresAt := splitExpiry(result)
	if err, isError := result.(error); isError {
		refusal, ok := errors.AsType[*Refusal](err)
		if !ok {
			return completion{}, fmt.Errorf("trypact: the result is an error, but not a Refusal: %w", err)
		}
		return completion{Refused: &refusal.Reason, Failed: refusal.Failed}, nil
	}
	encoded, err := encodeResult(result)
	return completion{Ok: encoded, ExpiresAt: expiresAt}, err
}

// runEffect fails if the effect has ended its transaction, or ignored a lock timeout. No commit of
// the effect can store the completion.
func runEffect(ctx context.Context, conn Conn, key Key, effect func() error) error {
	_, err := conn.call(ctx, "trypact_begin_effect", key.Xid, key.BranchID, string(key.Operation))
	if err != nil {
		return err
	}
	started := time.Now()
	if err := effect(); err != nil {
		return err
	}
	if conn.mayHaveTimedOut(ctx, time.Since(started)) {
		return errIgnoredTimeout
	}
	_, err = conn.call(ctx, "trypact_end_effect", key.Xid, key.BranchID)
	return err
}

// reportStored reports the answer that the row of a completed operation holds, if it has one.
func (p *Participant[Tx]) reportStored(ctx context.Context, fence *fence[Tx], key Key) {
	var stored string
	err := fence.transact(ctx, Envelope{Key: key}, func(_ Tx, conn Conn) (err error) {
		stored, err = conn.call(ctx, "trypact_completed_answer", key.Xid, key.BranchID, string(key.Operation))
		return err
	})
	var answer completion
	switch {
	case err != nil:
		p.Logger.Warn("trypact: a report has failed", "xid", key.Xid, "error", err)
	case json.Unmarshal([]byte(stored), &answer) == nil:
		p.report(ctx, key, answer)
	}
}

func (p *Participant[Tx]) report(ctx context.Context, key Key, answer completion) {
	ctx, cancel := context.WithTimeout(ctx, briefTimeout)
	defer cancel()
	answer.Operation = key.Operation
	path := branchPath(key.BranchID) + "/report"
	_, err := p.Client.send(ctx, http.MethodPost, key.Xid, path, answer, "accepted")
	if err != nil {
		p.Logger.Warn("trypact: a report has failed", "xid", key.Xid, "error", err)
	}
}
