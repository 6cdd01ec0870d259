package trypact

import (
	"context"
	"fmt"
	"sync/atomic"
	"time"
)

// A BatchHandler writes the effects of one or more calls in tx, so that they share one commit. It
// may reorder calls. The calls are not separated: they share the locks and the settings of tx.
//
// After any error, tx is rolled back, and the handler receives each call alone. For a single call,
// an error has the same meaning as in a [Handler]. For several calls, ctx ends at their time limit.
type BatchHandler[Tx, P any] func(ctx context.Context, tx Tx, calls []Call[P]) error

// A BatchTryHandler is a [BatchHandler] that returns exactly one [Answer] for each call, in any order.
//
// If it refuses a call, tx is rolled back, and the handler runs again with only the accepted calls.
// If that run refuses a call too, the handler receives each call of the batch alone. Several refused
// calls also run again, and then alone if the handler has written for them.
type BatchTryHandler[Tx, P any] func(ctx context.Context, tx Tx, calls []Call[P]) ([]Answer, error)

// An Answer is the result or the refusal of one Try in a batch. [Accepted] and [Refused] create it.
type Answer struct {
	key     Key
	result  any
	refusal *Refusal
}

func (a Answer) isRefusal() bool { return a.refusal != nil }

// Accepted returns the answer to a successful Try. The result is that of a [TryHandler], or nil.
func Accepted[P any](call Call[P], result any) Answer {
	return Answer{key: call.Key, result: result}
}

// Refused returns the answer to a refused Try, whose writes are rolled back. Unlike the error of
// [Refuse], it lets the other calls of the batch share a commit.
func Refused[P any](call Call[P], reason string) Answer {
	return Answer{key: call.Key, refusal: &Refusal{Reason: reason}}
}

// BatchTCC is [TCC] with batch handlers.
func BatchTCC[Tx, P any](
	p *Participant[Tx], action string, try BatchTryHandler[Tx, P], confirm, cancel BatchHandler[Tx, P],
	options ...ActionOption,
) {
	p.declare(action, KindTCC, options)
	serveBatches(p, route{action, KindTCC, OperationTry}, try)
	serveBatches(p, route{action, KindTCC, OperationConfirm}, acceptingAll(confirm))
	serveBatches(p, route{action, KindTCC, OperationCancel}, acceptingAll(cancel))
}

// BatchSaga is [Saga] with batch handlers.
func BatchSaga[Tx, P any](
	p *Participant[Tx], action string, try BatchTryHandler[Tx, P], cancel BatchHandler[Tx, P],
	options ...ActionOption,
) {
	p.declare(action, KindSaga, options)
	serveBatches(p, route{action, KindSaga, OperationTry}, try)
	serveBatches(p, route{action, KindSaga, OperationCancel}, acceptingAll(cancel))
}

// BatchMessage is [Message] with a batch handler.
func BatchMessage[Tx, P any](
	p *Participant[Tx], action string, deliver BatchHandler[Tx, P], options ...ActionOption,
) {
	for _, kind := range []Kind{KindMessage, KindNotice} {
		p.declare(action, kind, options)
		serveBatches(p, route{action, kind, OperationDeliver}, acceptingAll(deliver))
	}
}

// batchRoute is a batch handler without the type of its payload.
type batchRoute[Tx any] struct {
	canJoin func(Envelope) bool
	// Returns the answers in the order of the calls.
	run func(context.Context, Tx, []Envelope) ([]Answer, error)
	// The last second in which a batch has failed, in Unix time.
	failedAt atomic.Int64
	// The last second in which the handler has published an event in a batch, in Unix time.
	publishedAt atomic.Int64
	// Whether the last batch has refused several calls without a write.
	isSoldOut atomic.Bool
}

// publishes reports whether the handler has lately published in a batch. Such a batch cannot commit,
// because the id of an event derives from its call.
func (r *batchRoute[Tx]) publishes() bool {
	const memorySeconds = 10
	return time.Now().Unix()-r.publishedAt.Load() < memorySeconds
}

func serveBatches[Tx, P any](p *Participant[Tx], at route, handler BatchTryHandler[Tx, P]) {
	canJoin := func(raw Envelope) bool {
		call, err := decodeCall[P](raw)
		// Only a call that runs alone keeps its generated values.
		return err == nil && (raw.Operation == OperationDeliver || len(findGenerated(raw, &call.Payload)) == 0)
	}
	p.batchRoutes[at] = &batchRoute[Tx]{canJoin: canJoin, run: handler.run}
	p.handlers[at] = handler.runAlone
}

func (h BatchTryHandler[Tx, P]) run(ctx context.Context, tx Tx, raw []Envelope) ([]Answer, error) {
	calls := make([]Call[P], len(raw))
	for i := range raw {
		var err error
		if calls[i], err = decodeCall[P](raw[i]); err != nil {
			return nil, err
		}
	}
	answers, err := h(ctx, tx, calls)
	if err != nil {
		return nil, err
	}
	return inOrderOf(raw, answers)
}

func (h BatchTryHandler[Tx, P]) runAlone(ctx context.Context, tx Tx, raw Envelope) (any, error) {
	answers, err := h.run(ctx, tx, []Envelope{raw})
	if err != nil {
		return nil, err
	}
	if refusal := answers[0].refusal; refusal != nil {
		return nil, refusal
	}
	return answers[0].result, nil
}

// inOrderOf sorts the answers of a handler, and fails unless each call has exactly one.
func inOrderOf(calls []Envelope, answers []Answer) ([]Answer, error) {
	const remedy = "return one trypact.Accepted or trypact.Refused for each call"
	if len(answers) != len(calls) {
		return nil, fmt.Errorf("the batch handler has returned %d answers for %d calls; %s",
			len(answers), len(calls), remedy)
	}
	byKey := make(map[Key]Answer, len(answers))
	for _, answer := range answers {
		byKey[answer.key] = answer
	}
	ordered := make([]Answer, len(calls))
	for i, call := range calls {
		var isAnswered bool
		if ordered[i], isAnswered = byKey[call.Key]; !isAnswered {
			return nil, fmt.Errorf("the batch handler has returned no answer for %s; %s", call.Xid, remedy)
		}
	}
	return ordered, nil
}

func acceptingAll[Tx, P any](handler BatchHandler[Tx, P]) BatchTryHandler[Tx, P] {
	return func(ctx context.Context, tx Tx, calls []Call[P]) ([]Answer, error) {
		answers := make([]Answer, len(calls))
		for i, call := range calls {
			answers[i] = Accepted(call, nil)
		}
		return answers, handler(ctx, tx, calls)
	}
}
