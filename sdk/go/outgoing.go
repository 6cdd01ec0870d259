package trypact

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"
)

var (
	errInHandler = errors.New("a handler cannot propagate its transaction, because it " +
		"holds the locks of a local transaction; make the call in the service that joins, or in " +
		"the initiator. For a call that needs no transaction, use trypact.Outside")
	errUndeclared   = errors.New("before the first call, " + declarationRemedy)
	errAfterSuccess = errors.New("the call of this WithCallID context has succeeded, " +
		"and a further request would count as its retry; give each call its own id and context")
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
	name        string
	isOptional  bool
	rejection   error  // why a request was not sent; no retry removes it
	unsettled   error  // nil if the last request has a definite status
	errorStatus string // the definite status of the last request, unless that is a success
}

// BeginCall begins a call in the transaction of the context, for a client that cannot use
// [NewTransport]. Errors show its name, such as "POST /debits". The transaction cannot commit until
// the call has succeeded, unless it is [Optional].
//
// It fails in a handler, after the end of the block, and in an initiator's block that has not
// declared its participants. Outside of a transaction, the call only removes copied headers. The id
// of the call is that of [WithCallID], or else the next one of "call", "call-2" and so on.
func BeginCall(ctx context.Context, name string) (*OutgoingCall, error) {
	current := scopeOf(ctx)
	if current.isHandler {
		return nil, notSentError(name, errInHandler)
	}
	if id := current.callID; id != nil && (!isID(id.value) || strings.Contains(id.value, "/")) {
		return nil, notSentError(name, fmt.Errorf("its id must consist of visible ASCII characters "+
			`without a slash, and must not be "." or "..", got %q`, id.value))
	}
	t := current.transaction
	if t == nil {
		return &OutgoingCall{traceParent: current.traceParent}, nil
	}
	var call *OutgoingCall
	err := t.whileOpen(func() (err error) {
		if call, err = t.addCall(current, name); err != nil {
			return notSentError(name, err)
		}
		return nil
	})
	if err != nil {
		return nil, err
	}
	if err := t.ensureBegun(ctx); err != nil {
		call.settle("", err)
		return nil, notSentError(name, err)
	}
	return call, nil
}

func notSentError(name string, cause error) error {
	return fmt.Errorf("trypact: the call %s was not sent: %w", name, cause)
}

// addCall records a request that has no response yet, and returns its call. It needs the mutex.
func (t *ActiveTransaction) addCall(current scope, name string) (*OutgoingCall, error) {
	call, err := t.callFor(current)
	if err != nil {
		return nil, err
	}
	call.name = shorten(name)
	call.unsettled = errNoResponse
	if !t.isDeclared {
		call.rejection = errUndeclared
		return nil, errUndeclared
	}
	if current.callID != nil {
		current.callID.isTaken = true
	}
	return call, nil
}

// callFor returns the call with an explicit id, or a new numbered call. It needs the mutex.
func (t *ActiveTransaction) callFor(current scope) (*OutgoingCall, error) {
	explicit := current.callID
	call := &OutgoingCall{
		transaction: t,
		traceParent: t.traceParent,
		isNumbered:  explicit == nil,
		isOptional:  current.isOptional,
	}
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
			"the earlier call %s was numbered %q; choose another id", earlier.name, explicit.value)
	}
	// The service would take a second debit for a duplicate, and add its branches only once.
	if explicit.isTaken && earlier.hasSucceeded() {
		earlier.rejection = errAfterSuccess
		return nil, errAfterSuccess
	}
	earlier.isOptional = earlier.isOptional && current.isOptional
	return earlier, nil
}

// WriteHeaders replaces the trypact headers of an HTTP request with those of the call, and adds a
// missing traceparent. After an error, the request must not be sent.
//
// Writing the headers of a further request retries the call, which then needs a new status.
func (c *OutgoingCall) WriteHeaders(header http.Header) error {
	return c.write(header, header.Set)
}

// WriteMetadata is [OutgoingCall.WriteHeaders] with keys in lower case, as for gRPC's metadata.MD.
func (c *OutgoingCall) WriteMetadata(metadata map[string][]string) error {
	return c.write(metadata, func(name, value string) { metadata[name] = []string{value} })
}

func (c *OutgoingCall) write(header map[string][]string, set func(name, value string)) error {
	removeCallHeaders(header)
	if c.traceParent != "" && !hasHeader(header, traceParentHeader) {
		set(traceParentHeader, c.traceParent)
	}
	t := c.transaction
	if t == nil {
		return nil
	}
	return t.whileOpen(func() error {
		c.unsettled = errNoResponse
		set(xidHeader, t.Xid)
		set(callHeader, c.id)
		set(runHeader, t.runID)
		if secret := t.opening.secret(); secret != "" {
			set(secretHeader, deriveSecret(secret, strings.TrimPrefix(c.id, t.prefix())))
		}
		return nil
	})
}

func removeCallHeaders(header map[string][]string) {
	for name := range header {
		if slices.Contains(callHeaders, strings.ToLower(name)) {
			delete(header, name)
		}
	}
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

// SetStatus records the HTTP status of the response. Only a status below 400 is a success. After 408
// or 5xx the service may still work on the request.
//
// The last status counts. If the body fails after the status, pass 0, which means no response.
func (c *OutgoingCall) SetStatus(status int) {
	switch {
	case status == 0:
		c.settle("", errIncomplete)
	case status < 200, status >= 500, status == http.StatusRequestTimeout:
		c.settle("", fmt.Errorf("it has the status %d", status))
	case status >= 400:
		c.settle(strconv.Itoa(status), nil)
	default:
		c.settle("", nil)
	}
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

// SetGRPCCode records the status of a gRPC call, uint32(status.Code(err)). Only OK is a success.
func (c *OutgoingCall) SetGRPCCode(code uint32) {
	switch name, isAmbiguous := ambiguousGRPCCodes[code]; {
	case isAmbiguous:
		c.settle("", fmt.Errorf("it has the status %s", name))
	case code != 0:
		c.settle(fmt.Sprintf("gRPC status %d", code), nil)
	default:
		c.settle("", nil)
	}
}

func (c *OutgoingCall) settle(errorStatus string, unsettled error) {
	if c.transaction == nil {
		return
	}
	c.transaction.mutex.Lock()
	defer c.transaction.mutex.Unlock()
	c.errorStatus = errorStatus
	c.unsettled = unsettled
}

// hasSucceeded needs the transaction's mutex.
func (c *OutgoingCall) hasSucceeded() bool { return c.unsettled == nil && c.errorStatus == "" }
