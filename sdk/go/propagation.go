package trypact

import (
	"context"
	"fmt"
	"net/http"
	"net/url"
	"regexp"
	"sync"
)

// The headers of a propagated call, in the lower case that gRPC requires.
const (
	xidHeader         = "trypact-xid"
	callHeader        = "trypact-call"
	secretHeader      = "trypact-secret"
	runHeader         = "trypact-run"
	traceParentHeader = "traceparent"
)

var callHeaders = []string{xidHeader, callHeader, secretHeader, runHeader}

var visibleASCII = regexp.MustCompile(`^[!-~]+$`)

// isID returns whether a value is visible ASCII, and keeps its meaning as a part of a URL's path.
func isID(value string) bool {
	return visibleASCII.MatchString(value) && value != "." && value != ".."
}

// scope is the work that a context belongs to. Each block and each handler gets a new scope, so
// that it does not inherit the id of a call, or that calls are optional.
type scope struct {
	transaction *ActiveTransaction
	isHandler   bool
	traceParent string
	callID      *explicitID // nil if the outgoing calls are numbered
	isOptional  bool
}

// explicitID is the id of one [WithCallID] context.
type explicitID struct {
	value   string
	isTaken bool // whether the context has begun a call; the transaction's mutex guards it
}

func scopeOf(ctx context.Context) scope {
	found, _ := ctx.Value(scope{}).(scope)
	return found
}

func (s scope) bind(ctx context.Context) context.Context {
	return context.WithValue(ctx, scope{}, s)
}

func (t *ActiveTransaction) bind(ctx context.Context) context.Context {
	return scope{transaction: t, traceParent: t.traceParent}.bind(ctx)
}

// context returns the context in which a new transaction starts.
func (r Request) context(ctx context.Context) (context.Context, error) {
	if outer := scopeOf(ctx).transaction; outer != nil && !r.Independent {
		return nil, fmt.Errorf("trypact: this code already runs in the transaction %s, whose rollback "+
			"would not undo a second one; add the branches to it, or set Independent", outer.Xid)
	}
	if r.TraceParent == "" {
		return ctx, nil
	}
	return scope{isHandler: scopeOf(ctx).isHandler, traceParent: r.TraceParent}.bind(ctx), nil
}

// Outside returns a context whose calls are not part of the transaction, for routes that do not
// join. It also works in a handler. The calls keep the traceparent, and a rollback does not undo them.
func Outside(ctx context.Context) context.Context {
	return scope{traceParent: scopeOf(ctx).traceParent}.bind(ctx)
}

// Optional returns a context whose calls may fail in any way without preventing the commit, unless
// they have left branches. A call that succeeds still needs its receipt. A retried call is optional
// only if all its requests are.
func Optional(ctx context.Context) context.Context {
	current := scopeOf(ctx)
	current.isOptional = true
	return current.bind(ctx)
}

// WithCallID returns a context whose requests are one call and its retries, so that the called
// service adds its branches only once. Do not use the context for a different request. After a
// success, a further request with it fails, and prevents the commit.
//
// The id consists of visible ASCII characters without a slash; otherwise the call fails.
func WithCallID(ctx context.Context, id string) context.Context {
	current := scopeOf(ctx)
	current.callID = &explicitID{value: id}
	return current.bind(ctx)
}

// joinedRequests is the set of the requests whose Join is running. A key is the address of the xid
// in the headers, which the copies of [http.Request.WithContext] share.
var joinedRequests sync.Map

// Join runs block in the transaction of an incoming request. It fails with the code NO_TRANSACTION
// if the request carries none, and with INVALID_ARGUMENT if its headers are malformed.
//
// If block returns nil, the coordinator stores a receipt, without which the caller cannot commit.
// So block must return each failure as an error, and the response must follow the end of Join. An
// error cancels the transaction if block has added to it, even if the caller ignores the response.
func (c *Client) Join(
	request *http.Request, block func(context.Context, *ActiveTransaction) error,
) (err error) {
	ctx := request.Context()
	t, err := c.transactionOf(request)
	if err != nil {
		return err
	}
	// An inner block would leave a receipt, even if the outer block fails afterwards.
	key := &request.Header.Values(xidHeader)[0]
	if _, isJoined := joinedRequests.LoadOrStore(key, true); isJoined {
		return t.alreadyJoinedError()
	}
	defer joinedRequests.Delete(key)
	// A clone of the request has its own headers, but may have the context of the outer block.
	outer := scopeOf(ctx).transaction
	if outer != nil && outer.Xid == t.Xid && outer.callID == t.callID {
		return t.alreadyJoinedError()
	}
	path := "/calls/" + url.PathEscape(t.callID) + "/end"
	var isRejected bool
	err = errPanic
	defer func() {
		work, unsettled := t.end()
		if err != nil && (isRejected || unsettled != nil || len(t.branchIDs) > 0 || work.Calls != nil) {
			failure := shorten(fmt.Sprintf("in call %s: %v", nameOf(request), err))
			_ = t.abandon(ctx, path, "ended", map[string]any{"failure": failure, "secret": t.opening.secret()})
		}
	}()
	if err := block(t.bind(ctx), t); err != nil {
		return err
	}
	body, err := t.end()
	if err != nil {
		return err
	}
	body.Secret = t.opening.secret()
	body.RunID = t.runID
	body.CallerRunID = request.Header.Get(runHeader)
	_, err = c.send(ctx, http.MethodPost, t.Xid, path, body, "ended")
	code := refusalCode(err)
	isRejected = code == "CALL_NOT_JOINED" || code == "XID_CONFLICT"
	return err
}

func (t *ActiveTransaction) alreadyJoinedError() error {
	return fmt.Errorf("trypact: this code has already joined the call %s of %s; "+
		"use the transaction of the enclosing block", t.callID, t.Xid)
}

// transactionOf checks the headers of an incoming request, and returns a new run of its call.
func (c *Client) transactionOf(request *http.Request) (*ActiveTransaction, error) {
	header := request.Header
	xid := header.Get(xidHeader)
	callID := header.Get(callHeader)
	if xid == "" || callID == "" {
		detail := "the request has no transaction; the caller must propagate one"
		return nil, &RequestRefusedError{Xid: xid, Code: "NO_TRANSACTION", Detail: detail}
	}
	for _, name := range callHeaders {
		values := header.Values(name)
		if len(values) > 1 || header.Get(name) != "" && !isID(values[0]) {
			detail := fmt.Sprintf("the header %s must have exactly one value of "+
				`visible ASCII characters, other than "." and ".."`, name)
			return nil, &RequestRefusedError{Code: "INVALID_ARGUMENT", Detail: detail}
		}
	}
	t := newActiveTransaction(c, xid, header.Get(traceParentHeader))
	t.callID = callID
	t.isDeclared = true
	t.opening.setBegun(header.Get(secretHeader))
	return &t, nil
}
