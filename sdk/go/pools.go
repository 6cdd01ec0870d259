package trypact

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"
)

// A service can wait for a branch that it serves itself. If its requests hold connections of the
// participant's pool meanwhile, a burst of them takes all connections, and no handler can run. One
// request alone would succeed, so the client looks for this mistake when a place in the code first
// waits for such a branch.

const (
	// How long other work of the application may hide that the callers hold no connection.
	evidenceWait = 2 * time.Second
	// The same shortly after a rejection, so that a queue of requests is rejected quickly.
	repeatedEvidenceWait = 20 * time.Millisecond
	evidencePoll         = time.Millisecond
)

// ErrSharedPool is the error of a request for an action of this process, if the handler could lack
// a connection because its caller holds one. The request was not sent.
var ErrSharedPool = errors.New("trypact: a handler could wait for a connection that its caller holds")

// ownActions has the *pool of each tcc or saga action that this process serves.
var ownActions sync.Map

// pool observes the connections from which the handlers of a participant get theirs.
type pool struct {
	connectionsInUse *func() int // the field of the participant

	mutex      sync.Mutex
	requested  int                     // local transactions of the participant, which hold a connection or wait for one
	running    int                     // those of them that are known to hold one
	callers    map[ownWait]map[any]int // the goroutines of each order that waits at a place
	isSafe     map[ownWait]bool
	rejectedAt time.Time
}

// ownWait is a place in the application's code that waits for an action of this process.
type ownWait struct {
	action string
	stack  [16]uintptr
}

func newPool(connectionsInUse *func() int) *pool {
	return &pool{
		connectionsInUse: connectionsInUse,
		callers:          map[ownWait]map[any]int{},
		isSafe:           map[ownWait]bool{},
	}
}

// count increments a counter of the pool, and returns the function that decrements it.
func (p *pool) count(counter *int) (end func()) {
	add := func(change int) {
		p.mutex.Lock()
		defer p.mutex.Unlock()
		*counter += change
	}
	add(1)
	return func() { add(-1) }
}

// checkOwnActions fails with ErrSharedPool unless the caller may wait for these actions.
// The goroutines of one order pass the same pointer, because they may share one connection.
func checkOwnActions(ctx context.Context, order any, actions ...string) error {
	for _, action := range actions {
		own, isOwn := ownActions.Load(action)
		if !isOwn {
			continue
		}
		wait := ownWait{action: action}
		runtime.Callers(2, wait.stack[:])
		if err := own.(*pool).check(ctx, wait, order); err != nil {
			return err
		}
	}
	return nil
}

func (p *pool) check(ctx context.Context, wait ownWait, order any) error {
	if scopeOf(ctx).handlerPool == p {
		return fmt.Errorf("%w: a handler waits for %s of its own participant; call the code of that "+
			"action directly, or add both branches in the initiator", ErrSharedPool, wait.action)
	}
	if *p.connectionsInUse == nil {
		return fmt.Errorf("%w: this process serves %s, and the library cannot see its pool; set "+
			"ConnectionsInUse of the participant", ErrSharedPool, wait.action)
	}
	deadline := p.enter(wait, order)
	defer p.leave(wait, order)
	for !p.admits(wait) {
		if time.Now().After(deadline) {
			return p.reject(wait)
		}
		if !sleep(ctx, evidencePoll) {
			return ctx.Err()
		}
	}
	return nil
}

// enter counts a caller, and returns the end of its search for evidence.
func (p *pool) enter(wait ownWait, order any) time.Time {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.callers[wait] == nil {
		p.callers[wait] = map[any]int{}
	}
	p.callers[wait][order]++
	if time.Since(p.rejectedAt) < evidenceWait {
		return time.Now().Add(repeatedEvidenceWait)
	}
	return time.Now().Add(evidenceWait)
}

func (p *pool) leave(wait ownWait, order any) {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.callers[wait][order]--
	if p.callers[wait][order] == 0 {
		delete(p.callers[wait], order)
	}
}

// admits reports whether the callers appear to hold no connection of the pool.
func (p *pool) admits(wait ownWait) bool {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	if p.isSafe[wait] {
		return true
	}
	inUse := (*p.connectionsInUse)()
	// If each order held a connection, the application would have at least one for each order. The
	// result is kept, because a busy service may not show it again.
	p.isSafe[wait] = inUse-p.running < len(p.callers[wait])
	// The second condition always holds for a pool that only the participant uses, however busy.
	return p.isSafe[wait] || inUse <= p.requested
}

func (p *pool) reject(wait ownWait) error {
	p.mutex.Lock()
	defer p.mutex.Unlock()
	p.rejectedAt = time.Now()
	return fmt.Errorf("%w: this process serves %s, and the application holds a connection of that "+
		"participant's pool while it waits, so concurrent requests would leave none for the handler; "+
		"give the participant a pool of its own, or first end each open Tx, Conn and Rows",
		ErrSharedPool, wait.action)
}
