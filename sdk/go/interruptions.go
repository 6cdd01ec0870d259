package trypact

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"time"
)

// A handler can ignore a deadlock or a lock timeout, and then refuse although the stock is there.
// This package does not see the errors of a handler's statements, and their traces are ambiguous:
// a violated constraint also aborts a transaction, and MariaDB reports NOWAIT as a lock timeout.
// After such a trace the handler runs again. A run that is shorter than the limit for a lock has had
// no lock timeout, so the retry of a slower run gets an extended limit.

const (
	// A violated constraint recurs in each run, whereas a deadlock rarely does.
	doubtfulRunsMax = 3
	// MySQL waits for whole seconds.
	shortestMySQLLockWait = time.Second
)

var (
	errDoubtfulAnswer = errors.New("the handler may have ignored a deadlock or a lock timeout")
	errIgnoredTimeout = errors.New("the handler appears to have ignored a lock timeout")
)

// handlerRuns has the runs of a handler for one call, each in its own local transaction.
type handlerRuns struct {
	number        int
	started       time.Time
	postgresLimit time.Duration // for each lock; an aborted transaction cannot report it
	extension     *sync.Mutex   // held while extendedLimit is set
	extendedLimit time.Duration
}

// retry calls attempt until the handler's answer is beyond doubt, or the call has failed.
func (r *handlerRuns) retry(attempt func() error) error {
	defer func() {
		if r.extendedLimit > 0 {
			r.extension.Unlock()
		}
	}()
	for r.number = 1; ; r.number++ {
		if err := attempt(); !errors.Is(err, errDoubtfulAnswer) {
			return err
		}
	}
}

// start precedes the handler, and follows trypact_enter.
func (r *handlerRuns) start(ctx context.Context, conn Conn) (err error) {
	if r.extendedLimit > 0 {
		r.postgresLimit = r.extendedLimit
		err = conn.setLockLimit(ctx, r.extendedLimit)
	} else if r.number > 1 && conn.dialect == PostgreSQL {
		// The session's own limit can be stricter than that of trypact_enter.
		r.postgresLimit, err = conn.postgresLockLimit(ctx)
	}
	r.started = time.Now()
	return err
}

// check returns the error of a handler that has just ended, or the reason to run it again.
func (r *handlerRuns) check(ctx context.Context, conn Conn, err error) error {
	elapsed := time.Since(r.started)
	isRefusal := hasType[*Refusal](err)
	if hasType[RetryLater](err) || (isLockTimeout(err) && !isRefusal) {
		return err
	}
	if conn.mayHaveTimedOut(ctx, elapsed) {
		isAnswer := err == nil || isRefusal || errors.Is(err, ErrPending)
		if isAnswer && conn.isMariaDB(ctx) {
			return r.extendLimit(elapsed)
		}
		return errIgnoredTimeout
	}
	if !isRefusal || conn.isIntact(ctx) {
		return err
	}
	if conn.dialect == PostgreSQL && mayHaveReached(r.postgresLimit, elapsed) {
		return r.extendLimit(elapsed)
	}
	if r.number < doubtfulRunsMax {
		return errDoubtfulAnswer
	}
	return err
}

// extendLimit returns errDoubtfulAnswer if the handler can run again with an extended limit.
func (r *handlerRuns) extendLimit(elapsed time.Duration) error {
	if r.extendedLimit > 0 || r.number == doubtfulRunsMax || !r.extension.TryLock() {
		return errIgnoredTimeout
	}
	r.extendedLimit = 2 * elapsed
	return errDoubtfulAnswer
}

// mayHaveReached leaves a margin of a tenth for the server's clock.
func mayHaveReached(limit, elapsed time.Duration) bool {
	return limit > 0 && elapsed >= limit-limit/10
}

// onPostgres returns the longest limit for each lock that trypact_enter leaves.
func (w lockWait) onPostgres(callTimeout time.Duration) time.Duration {
	if w == shortWait {
		return 100 * time.Millisecond
	}
	return min(max(callTimeout*45/100, time.Second), 4*time.Second)
}

func (c Conn) postgresLockLimit(ctx context.Context) (time.Duration, error) {
	limit, err := c.query(ctx, "SELECT setting FROM pg_settings WHERE name = 'lock_timeout'")
	if err != nil {
		return 0, err
	}
	return time.ParseDuration(limit + "ms")
}

// setLockLimit lasts as long as the limit of trypact_enter, which it replaces.
func (c Conn) setLockLimit(ctx context.Context, limit time.Duration) error {
	if c.dialect == MySQL {
		return c.exec(ctx, fmt.Sprintf("SET @trypact_lock_wait = COALESCE(@trypact_lock_wait, "+
			"@@innodb_lock_wait_timeout), innodb_lock_wait_timeout = %.0f", limit.Seconds()))
	}
	return c.exec(ctx, fmt.Sprintf("SET LOCAL lock_timeout = %d", limit.Milliseconds()+1))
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
	if c.dialect != MySQL || !mayHaveReached(shortestMySQLLockWait, elapsed) {
		return false
	}
	_ = c.exec(ctx, "GET DIAGNOSTICS CONDITION 1 @trypact_error = MYSQL_ERRNO")
	number, _ := c.query(ctx, "SELECT @trypact_error")
	_ = c.exec(ctx, "SET @trypact_error = NULL")
	return number == "1205" && (!c.isMariaDB(ctx) || mayHaveReached(c.mariaDBLockWait(ctx), elapsed))
}

func (c Conn) isMariaDB(ctx context.Context) bool {
	version, _ := c.query(ctx, "SELECT version()")
	return strings.Contains(version, "MariaDB")
}

func (c Conn) mariaDBLockWait(ctx context.Context) time.Duration {
	limit, _ := c.query(ctx, "SELECT LEAST(@@innodb_lock_wait_timeout, @@lock_wait_timeout)")
	seconds, _ := strconv.Atoi(limit)
	return max(time.Duration(seconds)*time.Second, shortestMySQLLockWait)
}
