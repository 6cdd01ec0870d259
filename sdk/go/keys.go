package trypact

import (
	"context"
	"fmt"
	"strings"
)

// keyBytesMax leaves room in an xid for the number of an attempt.
const keyBytesMax = 120

var keyPartEscaper = strings.NewReplacer("~", "~~", "-", "~-")

// XidOf returns the xid that [Client.Start] gives a [Request.Key], for [Client.Cancel], [Client.Extend]
// and [Client.Get]. It joins the parts with "-". In each part but the last, "~" precedes every "-" and
// "~", so that the key of one buyer cannot name the order of another. A single part stays as it is.
//
// It returns a [RequestRefusedError] with the code INVALID_ARGUMENT if a part is blank, and unless the
// result has 1 to 120 visible ASCII characters. It must not end in ~NUMBER, like the xid of an attempt.
func XidOf(parts ...string) (string, error) {
	escaped := make([]string, len(parts))
	for i, part := range parts {
		if strings.TrimSpace(part) == "" {
			detail := fmt.Sprintf("part %d of the idempotency key is blank", i+1)
			return "", &RequestRefusedError{Code: "INVALID_ARGUMENT", Detail: detail}
		}
		if escaped[i] = part; i < len(parts)-1 {
			escaped[i] = keyPartEscaper.Replace(part)
		}
	}
	xid := strings.Join(escaped, "-")
	if err := checkKey(xid); err != nil {
		return "", err
	}
	if len(xid) > keyBytesMax || !isID(xid) {
		detail := fmt.Sprintf("the idempotency key must have at most %d visible ASCII characters, got %.130q",
			keyBytesMax, xid)
		return "", &RequestRefusedError{Code: "INVALID_ARGUMENT", Detail: detail}
	}
	return xid, nil
}

// firstXid returns the xid of a request, which with a Key is that of its first attempt.
func (r Request) firstXid() (string, error) {
	switch {
	case r.Key == nil:
		return orNewXid(r.Xid), nil
	case r.Xid != "":
		return "", &RequestRefusedError{
			Xid: r.Xid, Code: "INVALID_ARGUMENT", Detail: "a request takes a Key or an Xid, but not both",
		}
	}
	return XidOf(r.Key...)
}

// currentXid returns the xid of a request, which with a Key is that of its first uncancelled attempt.
func (c *Client) currentXid(ctx context.Context, request Request) (string, error) {
	xid, err := request.firstXid()
	if err != nil || request.Key == nil {
		return xid, err
	}
	return c.Attempt(ctx, xid)
}
