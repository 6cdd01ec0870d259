package trypact

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"regexp"
	"strconv"
	"strings"
)

const xidBytesMax = 128

var numberedAttempt = regexp.MustCompile(`^(.+)~([2-9]|[1-9]\d{1,6})$`)

// Attempt returns the xid for an idempotency key whose operation may be retried after a Cancel: the
// first of key, key~2, key~3 and so on that is not cancelled. So at most one attempt is confirmed.
//
// Before it returns the xid of a new attempt, it waits for the Cancels of the previous one, which
// could otherwise undo the new attempt's work. If a Cancel is stuck or pending, or the context ends
// first, it returns a [RequestRefusedError] with the code PARTICIPANT_UNAVAILABLE and the previous
// xid. Retry later. A key that is empty or ends in ~NUMBER is refused with INVALID_ARGUMENT.
func (c *Client) Attempt(ctx context.Context, key string) (string, error) {
	if err := checkKey(key); err != nil {
		return "", err
	}
	var unsettled []string
	for xid := key; ; xid = nextAttempt(xid) {
		found, err := c.find(ctx, xid)
		switch {
		case err != nil:
			return "", err
		case found == nil:
			for _, earlier := range unsettled {
				if err := c.awaitCancels(ctx, earlier); err != nil {
					return "", err
				}
			}
			return xid, nil
		case found.Decision != DecisionCancel:
			return xid, nil
		case found.State != StateCancelled:
			unsettled = append(unsettled, xid)
		}
	}
}

// rejectLaterAttempt returns an error if the order of a cancelled xid continues in a later attempt.
func (c *Client) rejectLaterAttempt(ctx context.Context, xid string) error {
	for later := nextAttempt(xid); len(later) <= xidBytesMax; later = nextAttempt(later) {
		found, err := c.find(ctx, later)
		// This error would say that nothing has happened, but the rollback has had its effect.
		if refusalCode(err) == "COORDINATOR_UNAVAILABLE" {
			reason := "it is cancelled, but no coordinator has told whether it has a later attempt"
			return &OutcomeUnknownError{Xid: xid, Reason: reason}
		}
		if found == nil {
			return err
		}
		detail := fmt.Sprintf("transaction %s is cancelled, but its later attempt %s is ", xid, later)
		switch found.Decision {
		case DecisionCancel:
		case DecisionConfirm:
			return &RequestRefusedError{Xid: later, Code: "ALREADY_CONFIRMED", Detail: detail + "confirmed"}
		default:
			detail += "undecided; cancel that attempt instead"
			return &RequestRefusedError{Xid: later, Code: "NOT_DECIDED", Detail: detail}
		}
	}
	return nil
}

// nextAttempt returns the xid of the attempt that follows an xid.
func nextAttempt(xid string) string {
	parts := numberedAttempt.FindStringSubmatch(xid)
	if parts == nil {
		return xid + "~2"
	}
	number, _ := strconv.Atoi(parts[2])
	return fmt.Sprintf("%s~%d", parts[1], number+1)
}

// find returns the state of a transaction, or nil if it was not started.
func (c *Client) find(ctx context.Context, xid string) (*Outcome, error) {
	found, err := c.Get(ctx, xid)
	if refusalCode(err) == "UNKNOWN_TRANSACTION" {
		return nil, nil
	}
	return found, err
}

func checkKey(key string) error {
	if key == "" {
		return &RequestRefusedError{Code: "INVALID_ARGUMENT", Detail: "the idempotency key must not be empty"}
	}
	// An xid with a number would start a second series of attempts, and each could confirm one.
	if start := strings.TrimRight(key, "0123456789"); start != key && strings.HasSuffix(start, "~") {
		detail := fmt.Sprintf("the key %q is the xid of an attempt; a key must not end in ~NUMBER", key)
		return &RequestRefusedError{Xid: key, Code: "INVALID_ARGUMENT", Detail: detail}
	}
	return nil
}

// awaitCancels waits until a cancelled transaction has settled. Its rollback has no other effect.
func (c *Client) awaitCancels(ctx context.Context, xid string) error {
	_, err := c.outcome(ctx, http.MethodPost, xid, "/rollback?until=settled", struct{}{})
	unknown, ok := errors.AsType[*OutcomeUnknownError](err)
	if !ok {
		return err
	}
	return &RequestRefusedError{
		Xid:  xid,
		Code: "PARTICIPANT_UNAVAILABLE",
		Detail: fmt.Sprintf("the previous attempt %s is still being cancelled, so no new attempt was "+
			"started (%s); retry later, or see `trypact tx explain %s`", xid, unknown.Reason, shellArgument(xid)),
	}
}

var plainWord = regexp.MustCompile(`^[\w@%+=:,./-]+$`)

// shellArgument returns an xid as the last argument of a command for a POSIX shell.
func shellArgument(xid string) string {
	word := xid
	if !plainWord.MatchString(xid) {
		word = "'" + strings.ReplaceAll(xid, "'", `'"'"'`) + "'"
	}
	if strings.HasPrefix(xid, "-") {
		return "-- " + word
	}
	return word
}
