package trypact

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"net/http"
	"slices"
	"strings"
)

var (
	errInHandler = errors.New("trypact: a handler cannot propagate its transaction, because it " +
		"holds the locks of a local transaction; make the call in the service that joins, or in " +
		"the initiator. For a call that needs no transaction, use trypact.Outside")
	errIDInHeader = errors.New("trypact: the header trypact-call does not choose the id of a " +
		"call; remove the header, and pass the id as the argument of trypact.WithCallID")
	errAfterSuccess = errors.New("trypact: the call of this WithCallID context has succeeded, " +
		"and a further request would count as its repetition; give each call its own id and context")
	errNoResponse = errors.New("it has no response")
	errIncomplete = errors.New("it has no complete response")
)

// OutgoingCall is a call to a service that joins the transaction. For each request of the call,
// write the headers and then set the status. It is safe for concurrent use.
type OutgoingCall struct {
	transaction *ActiveTransaction // nil outside of a transaction
	traceParent string
	id          string
	isNumbered  bool

	// The mutex of the transaction guards these fields.
	hasSucceeded bool
	rejection    error // why a request was not sent; no repetition removes it
	unsettled    error // nil if the last request has a definite status
}

// BeginCall begins a call in the transaction of the context, for a client that cannot use
// [Transport]. The transaction cannot commit until the call has a definite status.
//
// It fails in a handler, and after the end of the block. Outside of a transaction, the call only
// removes copied headers. The id of the call is that of [WithCallID], or else the next one of
// "call", "call-2" and so on.
func BeginCall(ctx context.Context) (*OutgoingCall, error) {
	current := scopeOf(ctx)
	if current.handlerPool != nil {
		return nil, errInHandler
	}
	if id := current.callID; id != nil && (!isID(id.value) || strings.Contains(id.value, "/")) {
		return nil, fmt.Errorf("trypact: the call id %q is invalid; allowed: visible ASCII "+
			`characters without a slash, other than "." and ".."`, id.value)
	}
	t := current.transaction
	if t == nil {
		return &OutgoingCall{traceParent: current.traceParent}, nil
	}
	var call *OutgoingCall
	err := t.whileOpen(func() (err error) {
		if call, err = t.callFor(current.callID); err != nil {
			return err
		}
		call.unsettled = errNoResponse
		if current.callID != nil {
			current.callID.isTaken = true
		}
		return nil
	})
	return call, err
}

// callFor returns the call with an explicit id, or a new numbered call. It needs the mutex.
func (t *ActiveTransaction) callFor(explicit *explicitID) (*OutgoingCall, error) {
	call := &OutgoingCall{transaction: t, traceParent: t.traceParent, isNumbered: explicit == nil}
	if call.isNumbered {
		call.id = freeID(t.prefix()+"call", func(id string) bool { return t.calls[id] != nil })
	} else {
		call.id = t.prefix() + explicit.value
	}
	earlier := t.calls[call.id]
	if earlier == nil {
		t.calls[call.id] = call
		return call, nil
	}
	if earlier.isNumbered {
		return nil, fmt.Errorf(
			"trypact: an earlier call without an id was numbered %q; choose another id", explicit.value)
	}
	// The service would take a second debit for a repetition, and add its branches only once.
	if explicit.isTaken && earlier.hasSucceeded && earlier.unsettled == nil {
		earlier.rejection = errAfterSuccess
		return nil, errAfterSuccess
	}
	return earlier, nil
}

// WriteHeaders replaces the trypact headers of an HTTP request with those of the call, and adds a
// missing traceparent. After an error, the request must not be sent.
//
// Writing the headers of a further request repeats the call, which then needs a new status.
func (c *OutgoingCall) WriteHeaders(header http.Header) error {
	return c.write(header, header.Set)
}

// WriteMetadata is [OutgoingCall.WriteHeaders] with keys in lower case, as for gRPC's metadata.MD.
func (c *OutgoingCall) WriteMetadata(metadata map[string][]string) error {
	return c.write(metadata, func(name, value string) { metadata[name] = []string{value} })
}

func (c *OutgoingCall) write(header map[string][]string, set func(name, value string)) error {
	// Release 0.3 took this header for an explicit id. If it were ignored, a repetition would
	// become a second call. With an xid, the headers were copied from an incoming request.
	hasID := hasHeader(header, callHeader) && !hasHeader(header, xidHeader)
	for name := range header {
		if slices.Contains(callHeaders, strings.ToLower(name)) {
			delete(header, name)
		}
	}
	if c.traceParent != "" && !hasHeader(header, traceParentHeader) {
		set(traceParentHeader, c.traceParent)
	}
	t := c.transaction
	if t == nil {
		return nil
	}
	return t.whileOpen(func() error {
		if hasID {
			c.rejection = errIDInHeader
			return errIDInHeader
		}
		c.unsettled = errNoResponse
		set(xidHeader, t.Xid)
		set(callHeader, c.id)
		set(runHeader, t.runID)
		if t.secret != "" {
			set(secretHeader, deriveSecret(t.secret, strings.TrimPrefix(c.id, t.prefix())))
		}
		return nil
	})
}

// hasHeader returns whether a header has a value, in any case of its name.
func hasHeader(header map[string][]string, wanted string) bool {
	for name, values := range header {
		if strings.EqualFold(name, wanted) && strings.Join(values, "") != "" {
			return true
		}
	}
	return false
}

// deriveSecret returns the secret of an outgoing call, with which a service can join only that call.
func deriveSecret(callerSecret, id string) string {
	mac := hmac.New(sha256.New, []byte(callerSecret))
	mac.Write([]byte(id))
	return hex.EncodeToString(mac.Sum(nil)[:16])
}

// SetStatus records the HTTP status of the response. A status below 400 is a success. After 408 or
// 5xx the service may still work on the request, so the transaction cannot commit.
//
// The last status counts. If the body fails after the status, pass 0, which means no response.
func (c *OutgoingCall) SetStatus(status int) {
	var unsettled error
	switch {
	case status == 0:
		unsettled = errIncomplete
	case status < 200, status >= 500, status == http.StatusRequestTimeout:
		unsettled = fmt.Errorf("it has the status %d", status)
	}
	c.settle(status < 400, unsettled)
}

// The codes that gRPC itself sets for calls that may have run.
var ambiguousGRPCCodes = map[uint32]string{
	1:  "CANCELLED",
	2:  "UNKNOWN",
	4:  "DEADLINE_EXCEEDED",
	8:  "RESOURCE_EXHAUSTED",
	13: "INTERNAL",
	14: "UNAVAILABLE",
	15: "DATA_LOSS",
}

// SetGRPCCode records the status of a gRPC call, uint32(status.Code(err)). OK is a success. After
// a code such as UNAVAILABLE or DEADLINE_EXCEEDED, the transaction cannot commit.
func (c *OutgoingCall) SetGRPCCode(code uint32) {
	var unsettled error
	if name, isAmbiguous := ambiguousGRPCCodes[code]; isAmbiguous {
		unsettled = fmt.Errorf("it has the status %s", name)
	}
	c.settle(code == 0, unsettled)
}

func (c *OutgoingCall) settle(hasSucceeded bool, unsettled error) {
	if c.transaction == nil {
		return
	}
	c.transaction.mutex.Lock()
	defer c.transaction.mutex.Unlock()
	c.hasSucceeded = hasSucceeded
	c.unsettled = unsettled
}

// obstacle returns why the call prevents the commit, or nil. It needs the transaction's mutex.
func (c *OutgoingCall) obstacle() error {
	if c.rejection != nil {
		return c.rejection
	}
	return c.unsettled
}

// Transport is an [http.RoundTripper] that makes each request a call in the transaction of its
// context, as [BeginCall] describes. A followed redirect belongs to the same call.
//
// The called service must join; for any other service, use [Outside]. After an error, even in
// reading the body of a success, or after the status 408 or 5xx, the transaction can commit only if
// the call is repeated with [WithCallID].
type Transport struct {
	Base http.RoundTripper // nil for the original http.DefaultTransport
}

// The application may replace http.DefaultTransport with a [Transport], which must not call itself.
var standardTransport = http.DefaultTransport

// callKey is the context key of the call that a sent request belongs to.
type callKey struct{}

// RoundTrip sends one request, and records its status in the transaction.
func (p Transport) RoundTrip(request *http.Request) (*http.Response, error) {
	if p.Base == nil {
		p.Base = standardTransport
	}
	call, err := callOf(request)
	if err == nil {
		request = request.Clone(context.WithValue(request.Context(), callKey{}, call))
		err = call.WriteHeaders(request.Header)
	}
	if err != nil {
		if request.Body != nil {
			request.Body.Close()
		}
		return nil, err
	}
	response, err := p.Base.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if response.Request == nil {
		response.Request = request // for callOf, if the response is a redirect
	}
	call.SetStatus(response.StatusCode)
	isSuccess := response.StatusCode >= 200 && response.StatusCode < 400
	hasBody := response.Body != nil && response.Body != http.NoBody
	if call.transaction != nil && isSuccess && hasBody {
		response.Body = &watchedBody{ReadCloser: response.Body, call: call}
	}
	return response, nil
}

// watchedBody takes back the success of a call if a read fails, because the application then sees
// an error and may continue in another way.
type watchedBody struct {
	io.ReadCloser
	call *OutgoingCall
}

func (b *watchedBody) Read(buffer []byte) (int, error) {
	count, err := b.ReadCloser.Read(buffer)
	if err != nil && err != io.EOF {
		b.call.SetStatus(0)
	}
	return count, err
}

// callOf returns the call of the redirect that has caused a request, or else begins a call. As a
// call of its own, the redirect would count as a success that no service has joined.
func callOf(request *http.Request) (*OutgoingCall, error) {
	if redirect := request.Response; redirect != nil && redirect.Request != nil {
		if call, isCall := redirect.Request.Context().Value(callKey{}).(*OutgoingCall); isCall {
			return call, nil
		}
	}
	return BeginCall(request.Context())
}
