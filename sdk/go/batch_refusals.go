package trypact

import (
	"context"
	"database/sql"
	"errors"
	"slices"
)

// A handler may have written for a call before it refuses that call, so a run with a refusal never
// commits. The last transaction of such a batch reruns the accepted calls and stores the refusals.
// Both share one commit, because an accepted call may have taken what a refused call lacked.
//
// The writes of one refused call may also have caused the refusal of another. So several refusals
// stand only if a run of just these calls refuses them all and writes no row. Otherwise these calls
// get no answer, and run alone.

var (
	errCaughtError  = errors.New("the handler has refused a call, and one of its statements has failed")
	errDiscarded    = errors.New("the handler has refused a call, so its run is rolled back")
	errRefusedRerun = errors.New("the handler has refused a call that its first run had accepted")
	errClaimLost    = errors.New("a call has expired or was answered elsewhere before the rerun")
)

// A trial is a run of the handler that is rolled back if it refuses a call.
type trial struct {
	countsWrites bool

	refusals []Answer
	// The run has refused all its calls, and the database has counted no write.
	isVerified bool
}

func (b *batch[Tx]) commitWithoutRefusedWrites(ctx context.Context, limit timeLimit, calls []incomingCall) error {
	// Counting writes costs a query, which pays only if all calls are likely to be refused.
	first := trial{countsWrites: b.handler.isSoldOut.Swap(false)}
	err := b.commit(ctx, limit, calls, func(tx Tx, conn Conn) ([]Answer, error) {
		return b.runTrial(ctx, tx, conn, &first)
	})
	if err != errDiscarded {
		return err
	}
	calls = b.claimed
	accepted, refused := splitByRefusal(calls, first.refusals)
	refusals := first.refusals
	if len(refused) > 1 {
		last := first
		if !first.countsWrites || len(accepted) > 0 {
			if last, err = b.rerunRefused(ctx, limit, refused); err != nil {
				return err
			}
		}
		if last.isVerified && len(last.refusals) == len(refused) {
			b.handler.isSoldOut.Store(true)
			refusals = last.refusals
		} else {
			calls, refusals = accepted, nil
		}
	}
	if len(calls) == 0 {
		return errNoneClaimed
	}
	return b.commit(ctx, limit, calls, func(tx Tx, conn Conn) ([]Answer, error) {
		if len(b.claimed) < len(calls) {
			return nil, errClaimLost
		}
		answers, err := b.rerunAccepted(ctx, tx, conn, accepted)
		return append(answers, refusals...), err
	})
}

func splitByRefusal(calls []incomingCall, refusals []Answer) (accepted, refused []incomingCall) {
	for _, call := range calls {
		if slices.ContainsFunc(refusals, func(a Answer) bool { return a.key == call.Key }) {
			refused = append(refused, call)
		} else {
			accepted = append(accepted, call)
		}
	}
	return accepted, refused
}

// runTrial runs the claimed calls. After a refusal, it fills in t and fails with errDiscarded.
func (b *batch[Tx]) runTrial(ctx context.Context, tx Tx, conn Conn, t *trial) (answers []Answer, err error) {
	var writesBefore string // stays empty if the database has no counters
	if t.countsWrites {
		if writesBefore, err = conn.call(ctx, "trypact_count_writes"); err != nil {
			return nil, err
		}
	}
	answers, err = b.runWithoutCaughtErrors(ctx, tx, conn)
	if err != nil || !slices.ContainsFunc(answers, Answer.isRefusal) {
		return answers, err
	}
	// This routine fails if an error has aborted or ended the transaction, which may have caused the
	// refusals. Unlike trypact_end_all, it does not make the run ready for a commit.
	if _, err := conn.call(ctx, "trypact_try_result", b.claimed[0].argument); err != nil {
		return nil, err
	}
	t.refusals = slices.DeleteFunc(answers, func(a Answer) bool { return !a.isRefusal() })
	if writesBefore != "" && len(t.refusals) == len(b.claimed) {
		writesAfter, err := conn.call(ctx, "trypact_count_writes")
		if err != nil {
			return nil, err
		}
		t.isVerified = writesAfter == writesBefore
	}
	return nil, errDiscarded
}

// rerunRefused runs the handler with only the refused calls, and rolls back whatever it answers.
func (b *batch[Tx]) rerunRefused(ctx context.Context, limit timeLimit, refused []incomingCall) (trial, error) {
	rerun := trial{countsWrites: true}
	err := b.commit(ctx, limit, refused, func(tx Tx, conn Conn) ([]Answer, error) {
		if _, err := b.runTrial(ctx, tx, conn, &rerun); err != nil {
			return nil, err
		}
		return nil, errDiscarded
	})
	if err == errDiscarded {
		return rerun, nil
	}
	return rerun, err
}

// rerunAccepted fails unless all calls succeed again, because the refusals may depend on them.
func (b *batch[Tx]) rerunAccepted(ctx context.Context, tx Tx, conn Conn, accepted []incomingCall) ([]Answer, error) {
	if len(accepted) == 0 {
		return nil, nil
	}
	answers, err := b.runHandler(ctx, tx, conn, accepted)
	if err == nil && slices.ContainsFunc(answers, Answer.isRefusal) {
		return nil, errRefusedRerun
	}
	return answers, err
}

// runWithoutCaughtErrors fails if a refusal may follow from the error of another call, such as a
// duplicate key in a shared INSERT. MySQL continues after it, whereas PostgreSQL aborts the transaction.
func (b *batch[Tx]) runWithoutCaughtErrors(ctx context.Context, tx Tx, conn Conn) ([]Answer, error) {
	if conn.dialect != MySQL || b.shared.Operation != OperationTry {
		return b.runHandler(ctx, tx, conn, b.claimed)
	}
	before, err := conn.rollbacks(ctx)
	if err != nil {
		return nil, err
	}
	answers, err := b.runHandler(ctx, tx, conn, b.claimed)
	if err != nil || !slices.ContainsFunc(answers, Answer.isRefusal) {
		return answers, err
	}
	after, err := conn.rollbacks(ctx)
	if err == nil && after != before {
		return nil, errCaughtError
	}
	return answers, err
}

// rollbacks returns a counter of a MySQL session, which grows when a failed statement is undone.
func (c Conn) rollbacks(ctx context.Context) (count string, err error) {
	err = c.queryRow(ctx, "SHOW SESSION STATUS LIKE 'Handler_rollback'").Scan(new(string), &count)
	if errors.Is(err, sql.ErrNoRows) { // a compatible server may lack it
		return "", nil
	}
	return count, err
}
