package trypact

import (
	"errors"
	"fmt"
)

// TransactionCancelledError means that the decision is Cancel, so none of the transaction's changes
// will remain. Its Cancels may still be running. The xid stays cancelled; see [Client.Attempt].
type TransactionCancelledError struct {
	Xid string
	// Code is BRANCH_REFUSED after a business refusal, TRANSACTION_FAILED after the failure of a
	// participant, and otherwise TRANSACTION_CANCELLED.
	Code string
	// Reason is the argument of [Refuse] if the code is BRANCH_REFUSED. Any other reason is a
	// technical text, which belongs in a log and not in a response to a customer.
	Reason  string
	Detail  string   // the whole message, for logs
	Outcome *Outcome // never nil
}

func (e *TransactionCancelledError) Error() string { return describe(e.Code, e.Detail) }

// OutcomeUnknownError means that the request may have taken effect, or may still take effect. Do
// not report it as a failure; retry with the same xid to get the outcome. If a transaction is decided
// but stuck, the client returns this error without waiting for the context's deadline.
type OutcomeUnknownError struct {
	Xid string
	// Reason describes the last attempt. It is not a wrapped error, because [errors.AsType] would
	// then mistake a rejected retry for a request without an effect.
	Reason string
}

func (e *OutcomeUnknownError) Error() string {
	return fmt.Sprintf("trypact: the outcome of %s is unknown (%s); "+
		"retry the request with this xid", e.Xid, e.Reason)
}

// RequestRefusedError means that a request was rejected, so it has started and confirmed nothing. Its
// code is COORDINATOR_UNAVAILABLE if no attempt has got a connection.
// An earlier request with the same xid may still have taken effect, so keep the xid for a retry.
//
// If a Try or the commit of [Client.Run] is rejected, Run rolls back the block's earlier branches.
type RequestRefusedError struct {
	Xid    string
	Code   string // such as OVERLOADED or XID_CONFLICT; `trypact explain CODE` describes it
	Detail string // the problem and its fix, for logs

	// Whether [Client.Cancel] has returned this error.
	rejectsCancel bool
}

func (e *RequestRefusedError) Error() string { return describe(e.Code, e.Detail) }

// problemResponse is the coordinator's error for one attempt. It is no public error, because its
// meaning depends on the earlier attempts of the request.
type problemResponse struct {
	status  int
	code    string
	detail  string
	outcome *Outcome // set if the transaction is cancelled
}

func (p *problemResponse) Error() string { return describe(p.code, p.detail) }

// asFinal returns the public error for a response that holds for all attempts of a request.
func (p *problemResponse) asFinal(xid string) error {
	if p.outcome == nil {
		return &RequestRefusedError{Xid: xid, Code: p.code, Detail: p.detail}
	}
	return &TransactionCancelledError{
		Xid: xid, Code: p.code, Reason: p.outcome.Reason, Detail: p.detail, Outcome: p.outcome,
	}
}

func describe(code, detail string) string { return "trypact: " + code + ": " + detail }

// refusalCode returns the code of a [RequestRefusedError], and "" for any other error.
func refusalCode(err error) string {
	if refused, isRefused := err.(*RequestRefusedError); isRefused {
		return refused.Code
	}
	return ""
}

// hasType reports whether err is or wraps an error of the type E.
func hasType[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}
