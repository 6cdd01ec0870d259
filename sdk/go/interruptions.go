package trypact

import (
	"context"
	"errors"
	"time"
)

// A handler can ignore a deadlock or a lock timeout, and then refuse although the stock is there.
// This package does not see the errors of a handler's statements, so it judges by their traces.

const (
	// A refusal from a broken transaction counts only in this run. A violated constraint recurs in
	// each run, whereas a deadlock rarely does.
	doubtfulRunsMax = 3
	// MySQL waits for whole seconds, so the error of a faster handler is that of NOWAIT.
	shortestMySQLLockWait = time.Second
)

var (
	errDoubtfulRefusal = errors.New("the handler has refused after its transaction had failed")
	errIgnoredTimeout  = errors.New("the handler appears to have ignored a lock timeout")
)

// handlerRun is one run of a handler in a local transaction.
type handlerRun struct {
	callTimeout time.Duration
	wait        lockWait
	isLast      bool
	started     time.Time
}

// check returns the error of a handler that has just ended, or the reason to run it again.
func (r handlerRun) check(ctx context.Context, conn Conn, err error) error {
	if errors.As(err, new(RetryLater)) {
		return err
	}
	elapsed := time.Since(r.started)
	isRefusal := errors.As(err, new(*Refusal))
	if (isRefusal || !isLockTimeout(err)) && conn.hasIgnoredTimeout(ctx, elapsed) {
		return errIgnoredTimeout
	}
	if !isRefusal || conn.isIntact(ctx) {
		return err
	}
	if conn.dialect == PostgreSQL && elapsed >= r.postgresLockWait() {
		return errIgnoredTimeout
	}
	if r.isLast {
		return err
	}
	return errDoubtfulRefusal
}

// postgresLockWait returns the limit that trypact_enter has set for each lock.
func (r handlerRun) postgresLockWait() time.Duration {
	if r.wait == shortWait {
		return 100 * time.Millisecond
	}
	return min(max(r.callTimeout*45/100, time.Second), 4*time.Second)
}

// isIntact reports whether the transaction of trypact_enter is neither aborted nor ended.
func (c Conn) isIntact(ctx context.Context) bool {
	if c.dialect == MySQL {
		return c.exec(ctx, "RELEASE SAVEPOINT trypact_handler") == nil
	}
	return c.exec(ctx, "SELECT 1") == nil
}

// hasIgnoredTimeout reports whether the last statement on MySQL has had a lock timeout. That undoes
// only the statement, so the transaction does not show it.
func (c Conn) hasIgnoredTimeout(ctx context.Context, elapsed time.Duration) bool {
	if c.dialect != MySQL || elapsed < shortestMySQLLockWait {
		return false
	}
	_ = c.exec(ctx, "GET DIAGNOSTICS CONDITION 1 @trypact_error = MYSQL_ERRNO")
	number, _ := c.query(ctx, "SELECT @trypact_error")
	_ = c.exec(ctx, "SET @trypact_error = NULL")
	return number == "1205"
}
