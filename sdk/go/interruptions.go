package trypact

import (
	"context"
	"errors"
	"strconv"
	"strings"
	"time"
)

// A handler can ignore a deadlock or a lock timeout, and then refuse although the stock is there.
// This package does not see the errors of a handler's statements, and their traces are ambiguous:
// a violated constraint also aborts a transaction, and MariaDB reports NOWAIT as a lock timeout.
// After such a trace the handler runs again. Its last run waits for locks without a limit, so that
// no lock timeout can have caused the answer.

const (
	// A violated constraint recurs in each run, whereas a deadlock rarely does.
	doubtfulRunsMax = 3
	// MySQL waits for whole seconds.
	shortestMySQLLockWait = time.Second
)

var (
	errDoubtfulAnswer = errors.New("the handler may have ignored a deadlock or a lock timeout")
	errIgnoredTimeout = errors.New("the handler has ignored a failed request for a lock")
)

// handlerRun is one run of a handler in a local transaction.
type handlerRun struct {
	isLast  bool
	started time.Time
}

// check returns the error of a handler that has just ended, or the reason to run it again.
func (r handlerRun) check(ctx context.Context, conn Conn, err error) error {
	isRefusal := errors.As(err, new(*Refusal))
	if errors.As(err, new(RetryLater)) || (isLockTimeout(err) && !isRefusal) {
		return err
	}
	if conn.mayHaveTimedOut(ctx, time.Since(r.started)) {
		isAnswer := err == nil || isRefusal || errors.Is(err, ErrPending)
		if isAnswer && !r.isLast && conn.isMariaDB(ctx) {
			return errDoubtfulAnswer
		}
		return errIgnoredTimeout
	}
	if isRefusal && !r.isLast && !conn.isIntact(ctx) {
		return errDoubtfulAnswer
	}
	return err
}

// removeLockTimeout lasts as long as the limit of trypact_enter, which it replaces.
func (c Conn) removeLockTimeout(ctx context.Context) error {
	if c.dialect == MySQL {
		return c.exec(ctx, "SET @trypact_lock_wait = COALESCE(@trypact_lock_wait, "+
			"@@innodb_lock_wait_timeout), innodb_lock_wait_timeout = 100000000") // the maximum of MariaDB
	}
	return c.exec(ctx, "SET LOCAL lock_timeout = 0")
}

// isIntact reports whether the transaction of trypact_enter is neither aborted nor ended.
func (c Conn) isIntact(ctx context.Context) bool {
	if c.dialect == MySQL {
		return c.exec(ctx, "RELEASE SAVEPOINT trypact_handler") == nil
	}
	return c.exec(ctx, "SELECT 1") == nil
}

// mayHaveTimedOut reports whether the last statement on MySQL has had a lock timeout. That undoes
// only the statement, so the transaction does not show it. On MariaDB, it can also have been NOWAIT.
func (c Conn) mayHaveTimedOut(ctx context.Context, elapsed time.Duration) bool {
	// Half of a limit leaves a margin for the server's clock.
	if c.dialect != MySQL || elapsed < shortestMySQLLockWait/2 {
		return false
	}
	_ = c.exec(ctx, "GET DIAGNOSTICS CONDITION 1 @trypact_error = MYSQL_ERRNO")
	number, _ := c.query(ctx, "SELECT @trypact_error")
	_ = c.exec(ctx, "SET @trypact_error = NULL")
	return number == "1205" && (!c.isMariaDB(ctx) || elapsed >= c.mariaDBLockWait(ctx)/2)
}

func (c Conn) isMariaDB(ctx context.Context) bool {
	version, _ := c.query(ctx, "SELECT version()")
	return strings.Contains(version, "MariaDB")
}

func (c Conn) mariaDBLockWait(ctx context.Context) time.Duration {
	limit, _ := c.query(ctx, "SELECT LEAST(@@innodb_lock_wait_timeout, @@lock_wait_timeout)")
	seconds, _ := strconv.Atoi(limit)
	return time.Duration(seconds) * time.Second
}
