package trypact

import (
	"context"
	"encoding/json"
	"net/http"
	"sync/atomic"
)

// opening records whether a transaction has begun at the coordinator. Until a response shows that,
// each Try carries the begin, so that concurrent first Tries need not wait for each other.
type opening struct {
	request wireRequest // empty in a joined service
	// The secret of the run, which is empty without tokens; nil until the transaction has begun.
	granted atomic.Pointer[string]
	// The number of requests that are in flight, or whose outcome is unknown.
	ambiguous atomic.Int32
	// The block has failed, so no further request may begin the transaction.
	isAbandoned atomic.Bool
}

func (o *opening) setBegun(secret string) { o.granted.CompareAndSwap(nil, &secret) }

func (o *opening) hasBegun() bool { return o.granted.Load() != nil }

func (o *opening) mayHaveBegun() bool { return o.ambiguous.Load() > 0 || o.hasBegun() }

// secret needs a transaction that has begun.
func (o *opening) secret() string { return *o.granted.Load() }

// ensureBegun begins the transaction, unless an earlier request is known to have done so.
func (t *ActiveTransaction) ensureBegun(ctx context.Context) error {
	if t.opening.hasBegun() {
		return nil
	}
	_, err := t.put(ctx, "", t.opening.request, "decision")
	return err
}

// put sends a request that begins the transaction if no earlier request has.
func (t *ActiveTransaction) put(ctx context.Context, path string, body any, field string) ([]byte, error) {
	// Counted first, so that abandon either sees this request or prevents it.
	t.opening.ambiguous.Add(1)
	if t.opening.isAbandoned.Load() {
		t.opening.ambiguous.Add(-1)
		return nil, t.endedError()
	}
	// The context of a Try need not be that of the block, which has the traceparent.
	response, err := t.client.send(t.bind(ctx), http.MethodPut, t.Xid, path, body, field)
	if err == nil && !t.opening.hasBegun() {
		var begun struct{ Secret string }
		if err := json.Unmarshal(response, &begun); err != nil {
			return nil, err
		}
		t.opening.setBegun(begun.Secret)
	}
	if !hasType[*OutcomeUnknownError](err) {
		t.opening.ambiguous.Add(-1)
	}
	return response, err
}
