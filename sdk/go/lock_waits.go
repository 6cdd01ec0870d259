package trypact

import (
	"errors"
	"math/rand"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	shortWaits    = 15 * time.Second // after a long wait has failed
	probeInterval = 5 * time.Second  // meanwhile, between the long waits of waiters
	runningMax    = 2
	waitersMax    = 50_000
	// After so many timeouts, a call with the same fields is a waiter from its first attempt.
	patternTimeouts = 10
	patternBytesMax = 4096
	// Undoes the limit that trypact_enter sets on MySQL, where it outlasts a rollback.
	restoreLockWait = "SET innodb_lock_wait_timeout = CAST(COALESCE(@trypact_lock_wait, " +
		"@@innodb_lock_wait_timeout) AS UNSIGNED), @trypact_lock_wait = NULL"
)

var errLocked = errors.New("the call needs a lock that another local transaction holds")

// lockWaits keeps the calls for a locked row from taking all connections of a database. A waiter is
// a call that has had a lock timeout, or resembles such calls. See
// docs/decisions/0046-short-waits-while-a-row-is-locked.md.
type lockWaits struct {
	mutex               sync.Mutex
	waiters             map[Key]bool
	patterns            map[route]*pattern
	running             int // waiters
	shortUntil, probeAt time.Time
}

// pattern has the JSON fields that consecutive lock timeouts of one handler have in common.
type pattern struct {
	fields   []string
	timeouts int
}

// fieldsOf splits the start of a body into pieces such as `"sku":"tea"`.
func fieldsOf(body string) []string {
	start := body[:min(len(body), patternBytesMax)]
	return strings.FieldsFunc(start, func(c rune) bool { return strings.ContainsRune(",{}[]", c) })
}

// sharedWith returns the fields of the pattern that a body has.
func (p *pattern) sharedWith(body string) []string {
	fields := fieldsOf(body)
	lacks := func(field string) bool { return !slices.Contains(fields, field) }
	return slices.DeleteFunc(slices.Clone(p.fields), lacks)
}

// limit runs a call with its "lock_wait" for trypact_enter, or fails with errLocked.
func (l *lockWaits) limit(call Envelope, body string, run func(wait string) error) (err error) {
	l.mutex.Lock()
	defer l.mutex.Unlock()
	wait, now := "short", time.Now()
	key, at := call.Key, route{call.Action, call.Kind, call.Operation}
	known := l.patterns[at]
	matches := known != nil && len(known.sharedWith(body)) == len(known.fields)
	if now.After(l.shortUntil) {
		wait, l.waiters, l.patterns = "long", nil, nil
	} else if l.waiters[key] || matches && known.timeouts >= patternTimeouts {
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
	if err == nil && matches {
		delete(l.patterns, at)
	}
	if !isLockTimeout(err) || errors.As(err, new(*Refusal)) || errors.As(err, new(RetryLater)) {
		return err
	} else if wait == "long" {
		l.shortUntil = time.Now().Add(shortWaits)
	}
	if l.waiters == nil || len(l.waiters) >= waitersMax {
		l.waiters, l.patterns = map[Key]bool{}, map[route]*pattern{}
	}
	if known = l.patterns[at]; known == nil {
		l.patterns[at] = &pattern{fieldsOf(body), 1}
	} else if !l.waiters[key] {
		l.patterns[at] = &pattern{known.sharedWith(body), known.timeouts + 1}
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
