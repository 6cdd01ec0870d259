package trypact

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"sync"
	"time"
)

const (
	shortWaits    = 15 * time.Second // after a long wait has failed
	probeInterval = 5 * time.Second  // meanwhile, between the long waits of waiters
	runningMax    = 2
	waitersMax    = 50_000
	// After so many timeouts, a call with the same leaves is a waiter from its first attempt.
	patternTimeouts = 10
	// Undoes the limit that trypact_enter sets on MySQL, where it outlasts a rollback.
	restoreLockWait = "SET innodb_lock_wait_timeout = CAST(COALESCE(@trypact_lock_wait, " +
		"@@innodb_lock_wait_timeout) AS UNSIGNED), @trypact_lock_wait = NULL"
)

// lockWait selects the limit that trypact_enter sets for each wait for a lock.
type lockWait string

const (
	shortWait lockWait = "short"
	longWait  lockWait = "long"
)

var errLocked = errors.New("the call needs a lock that another local transaction holds")

// lockWaits keeps the calls for a locked row from taking all connections of a database. A waiter is
// a call that has had a lock timeout, or resembles such calls. Python's lock_waits.py has the reasons.
type lockWaits struct {
	mutex      sync.Mutex
	waiters    map[Key]bool
	patterns   map[route]pattern
	running    int // waiters
	shortUntil time.Time
	probeAt    time.Time
	// Only one call at a time has an extended limit, because it may be waiting for a locked row.
	extension sync.Mutex
}

// pattern has the leaves that the payloads of consecutive lock timeouts of one handler share.
type pattern struct {
	leaves   leaves
	timeouts int
}

// leaves has each string, number, boolean and null of a payload, by its path.
type leaves map[string]any

// leavesOf returns no leaves for a payload that cannot be decoded.
func leavesOf(payload []byte) leaves {
	found := leaves{}
	var value any
	if unmarshal(payload, &value) == nil {
		found.add("", value)
	}
	return found
}

func (l leaves) add(path string, value any) {
	switch value := value.(type) {
	case map[string]any:
		for name, item := range value {
			l.add(fmt.Sprintf("%s[%q]", path, name), item)
		}
	case []any:
		for index, item := range value {
			l.add(fmt.Sprintf("%s[%d]", path, index), item)
		}
	default:
		l[path] = value
	}
}

func (l leaves) sharedWith(other leaves) leaves {
	shared := maps.Clone(l)
	maps.DeleteFunc(shared, func(path string, value any) bool {
		found, exists := other[path]
		return !exists || found != value
	})
	return shared
}

// limit runs a call with its limit for lock waits, or fails with errLocked.
func (l *lockWaits) limit(call Envelope, run func(lockWait) error) error {
	known, isKnown := l.patternOf(call)
	matches := isKnown && len(known.leaves.sharedWith(leavesOf(call.Payload))) == len(known.leaves)
	wait, isWaiter, err := l.admit(call.Key, matches && known.timeouts >= patternTimeouts)
	if err != nil {
		return err
	}
	if isWaiter {
		defer l.release()
	}
	err = run(wait)
	if err == nil && matches {
		l.forgetPattern(call)
	}
	if !isLockTimeout(err) || hasType[*Refusal](err) || hasType[RetryLater](err) {
		return err
	}
	l.recordTimeout(call, leavesOf(call.Payload), wait)
	return errors.Join(errLocked, err)
}

// areShort reports whether a long wait has recently failed, so that a row is probably still locked.
func (l *lockWaits) areShort() bool {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	return time.Now().Before(l.shortUntil)
}

func (l *lockWaits) patternOf(call Envelope) (pattern, bool) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	known, isKnown := l.patterns[routeOf(call)]
	return known, isKnown
}

func (l *lockWaits) forgetPattern(call Envelope) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	delete(l.patterns, routeOf(call))
}

// admit returns the limit of a call. A waiter takes a place, which release returns.
func (l *lockWaits) admit(key Key, resemblesWaiters bool) (wait lockWait, isWaiter bool, err error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	now := time.Now()
	if now.After(l.shortUntil) {
		l.waiters = nil
		l.patterns = nil
		return longWait, false, nil
	}
	if !l.waiters[key] && !resemblesWaiters {
		return shortWait, false, nil
	}
	if l.running == runningMax {
		return "", false, errLocked
	}
	l.running++
	if now.After(l.probeAt) {
		l.probeAt = now.Add(probeInterval)
		return longWait, true, nil
	}
	return shortWait, true, nil
}

func (l *lockWaits) release() {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	l.running--
}

func (l *lockWaits) recordTimeout(call Envelope, payload leaves, wait lockWait) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	if wait == longWait {
		l.shortUntil = time.Now().Add(shortWaits)
	}
	if l.waiters == nil || len(l.waiters) >= waitersMax {
		l.waiters = map[Key]bool{}
		l.patterns = map[route]pattern{}
	}
	at := routeOf(call)
	switch known, isKnown := l.patterns[at]; {
	case !isKnown:
		l.patterns[at] = pattern{payload, 1}
	case !l.waiters[call.Key]:
		l.patterns[at] = pattern{known.leaves.sharedWith(payload), known.timeouts + 1}
	}
	l.waiters[call.Key] = true
}

// waiterDelaySeconds exceeds the coordinator's back-off, with which a lock of 10 s would make a
// Confirm stuck.
func waiterDelaySeconds(attempt int) int {
	mean := min(1<<min(max(attempt-1, 0), 4), 10)
	return int(float64(mean)*(0.5+rand.Float64()) + 0.5)
}
