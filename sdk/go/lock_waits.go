package trypact

import (
	"errors"
	"math/rand"
	"sync"
	"time"
)

const (
	shortWaits    = 15 * time.Second // after a long wait has failed
	probeInterval = 5 * time.Second  // meanwhile, between the long waits of waiters
	runningMax    = 2
	waitersMax    = 50_000
	// Undoes the limit that trypact_enter sets on MySQL, where it outlasts a rollback.
	restoreLockWait = "SET innodb_lock_wait_timeout = CAST(COALESCE(@trypact_lock_wait, " +
		"@@innodb_lock_wait_timeout) AS UNSIGNED), @trypact_lock_wait = NULL"
)

var errLocked = errors.New("the call needs a lock that another local transaction holds")

// lockWaits keeps the calls for a locked row from taking all connections of a database. A waiter is
// a call that has had a lock timeout. See docs/decisions/0046-short-waits-while-a-row-is-locked.md.
type lockWaits struct {
	mutex               sync.Mutex
	waiters             map[Key]bool
	running             int // waiters
	shortUntil, probeAt time.Time
}

// limit runs a call with its "lock_wait" for trypact_enter, or fails with errLocked.
func (l *lockWaits) limit(key Key, run func(wait string) error) (err error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	wait, now := "short", time.Now()
	if now.After(l.shortUntil) {
		wait, l.waiters = "long", nil
	} else if l.waiters[key] {
		if l.running == runningMax {
			return errLocked
		} else if now.After(l.probeAt) {
			wait, l.probeAt = "long", now.Add(probeInterval)
		}
		l.running++
		defer func() { l.running-- }()
	}
	func() {
		l.mutex.Unlock()
		defer l.mutex.Lock()
		err = run(wait)
	}()
	if !isLockTimeout(err) || errors.As(err, new(*Refusal)) || errors.As(err, new(RetryLater)) {
		return err
	} else if wait == "long" {
		l.shortUntil = time.Now().Add(shortWaits)
	}
	if l.waiters == nil || len(l.waiters) >= waitersMax {
		l.waiters = map[Key]bool{}
	}
	l.waiters[key] = true
	return errors.Join(errLocked, err)
}

// waiterDelaySeconds exceeds the coordinator's back-off, with which a lock of 10 s would make a
// Confirm stuck.
func waiterDelaySeconds(attempt int) int {
	mean := min(1<<min(max(attempt-1, 0), 4), 10)
	return int(float64(mean)*(0.5+rand.Float64()) + 0.5)
}
