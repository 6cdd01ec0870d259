package trypact

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
)

const xidHeader, callHeader, secretHeader = "Trypact-Xid", "Trypact-Call", "Trypact-Secret"

// scope is the work that a context belongs to.
type scope struct {
	transaction *ActiveTransaction
	isHandler   bool
	traceParent string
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
	} else if r.TraceParent == "" {
		return ctx, nil
	}
	return scope{traceParent: r.TraceParent}.bind(ctx), nil
}

// Join runs block in the transaction of an incoming request. It fails with the code NO_TRANSACTION
// if the request carries none. An error of block cancels the transaction if block has added to it,
// even if the caller ignores the response. Respond only after Join has returned.
func (c *Client) Join(
	request *http.Request, block func(context.Context, *ActiveTransaction) error,
) (err error) {
	ctx, header := request.Context(), request.Header
	t := &ActiveTransaction{
		Xid: header.Get(xidHeader), client: c, callID: header.Get(callHeader),
		secret: header.Get(secretHeader), traceParent: header.Get("traceparent"),
		calls: map[string]bool{}, unsettled: map[string]error{},
	}
	if t.Xid == "" || t.callID == "" {
		detail := "the request has no transaction; the caller must propagate one"
		return &Error{Xid: t.Xid, Code: "NO_TRANSACTION", Detail: detail}
	}
	path := "/calls/" + url.PathEscape(t.callID) + "/end"
	err = errPanic
	defer func() {
		work, unsettled := t.end()
		if err != nil && (unsettled != nil || len(t.branchIDs) > 0 || work["calls"] != nil) {
			failure := shorten(fmt.Sprintf("in call %s: %v", t.callID, err))
			t.abandon(ctx, path, "ended", map[string]any{"failure": failure, "secret": t.secret})
		}
	}()
	if err := block(t.bind(ctx), t); err != nil {
		return err
	}
	// A commit covers the branches of a call only after this request.
	body, err := t.end()
	if err == nil {
		body["secret"] = t.secret
		_, err = c.send(ctx, "POST", t.Xid, path, body, "ended")
	}
	return err
}

// Transport is an [http.RoundTripper] that passes the transaction of a request's context on to the
// called service. Outside of a transaction it changes nothing, and in a handler it fails.
//
// After an error, or the status 408 or 5xx, the call may have run, so the transaction cannot commit.
// To repeat a call, give both requests the same header Trypact-Call.
type Transport struct {
	Base http.RoundTripper // nil for the original http.DefaultTransport
}

// RoundTrip sends one request, and records its status in the transaction.
func (p Transport) RoundTrip(request *http.Request) (response *http.Response, err error) {
	if p.Base == nil {
		p.Base = standardTransport
	}
	current, id := scopeOf(request.Context()), ""
	t := current.transaction
	if current.isHandler {
		err = errInHandler
	} else if t == nil {
		return p.Base.RoundTrip(request)
	} else {
		request = request.Clone(request.Context())
		id, err = t.startCall(request.Header)
	}
	if err != nil {
		if request.Body != nil {
			request.Body.Close()
		}
		return nil, err
	}
	if response, err = p.Base.RoundTrip(request); err == nil {
		t.endCall(id, response.StatusCode)
	}
	return response, err
}

var errInHandler = errors.New("trypact: a handler cannot propagate its transaction, because it " +
	"holds the locks of a local transaction; make the call in the service that joins, or in the " +
	"initiator. For a call that needs no transaction, use a client without trypact.Transport")

// startCall adds the headers of an outgoing call, and returns its id.
func (t *ActiveTransaction) startCall(header http.Header) (id string, err error) {
	err = t.whileOpen(func() error {
		id = t.prefix() + header.Get(callHeader)
		// With an xid, the headers were copied from an incoming request.
		if id == t.prefix() || header.Get(xidHeader) != "" {
			id = freeID(t.prefix()+"call", func(id string) bool { _, is := t.calls[id]; return is })
		}
		t.calls[id], t.unsettled[id+"/"] = false, errNoResult
		return nil
	})
	header.Set(xidHeader, t.Xid)
	header.Set(callHeader, id)
	if secret := t.secret; secret != "" {
		// Each part of the id derives a secret, so that a service can join only its own call.
		for _, part := range strings.Split(strings.TrimPrefix(id, t.prefix()), "/") {
			mac := hmac.New(sha256.New, []byte(secret))
			mac.Write([]byte(part))
			secret = hex.EncodeToString(mac.Sum(nil)[:16])
		}
		header.Set(secretHeader, secret)
	}
	if t.traceParent != "" && header.Get("traceparent") == "" {
		header.Set("traceparent", t.traceParent)
	}
	return id, err
}

func (t *ActiveTransaction) endCall(id string, status int) {
	t.mutex.Lock()
	defer t.mutex.Unlock()
	t.calls[id] = status < 400
	delete(t.unsettled, id+"/")
	// A proxy may send these while the service still works on the request.
	if status < 200 || status >= 500 || status == http.StatusRequestTimeout {
		t.unsettled[id+"/"] = fmt.Errorf("the call has the status %d", status)
	}
}
