package trypact

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	mathrand "math/rand"
	"mime"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	defaultDeadline = time.Minute
	// For a request that only saves time, and should not delay its caller.
	briefTimeout = 5 * time.Second
	// The coordinator responds within 30 s, so a longer silence means a dead connection.
	attemptTimeout = 35 * time.Second
	// Above the 256 results of 64 KiB that a transaction can have.
	responseBytesMax = 32 << 20
)

// Client starts transactions. Its methods repeat their request until the outcome is known or the
// context ends, for one minute if the context has no deadline. A failed request returns an [Error]
// or an [UnknownOutcomeError]. A Client is safe for concurrent use.
type Client struct {
	URL       string // the coordinator's HTTP address
	Token     string
	TokenFile string       // read for each request if Token is empty, so that it can be replaced
	HTTP      *http.Client // nil for http.DefaultClient, with more idle connections
}

// The standard transport keeps two idle connections, so most concurrent requests would open a new
// one. It is copied at the first request, after the application has configured it.
var (
	standardTransport, _ = http.DefaultTransport.(*http.Transport)
	keepingTransport     = sync.OnceValue(func() *http.Transport {
		transport := standardTransport.Clone()
		transport.MaxIdleConns, transport.MaxIdleConnsPerHost = 1024, 1024
		return transport
	})
)

// NewClient returns a client for TRYPACT_URL, by default that of `trypact dev`, and for
// TRYPACT_TOKEN_FILE or else TRYPACT_TOKEN.
func NewClient() *Client {
	client := &Client{URL: os.Getenv("TRYPACT_URL"), TokenFile: os.Getenv("TRYPACT_TOKEN_FILE")}
	if client.TokenFile == "" {
		client.Token = os.Getenv("TRYPACT_TOKEN")
	}
	if client.URL == "" {
		client.URL = "http://127.0.0.1:7080"
	}
	return client
}

// Request describes a transaction.
type Request struct {
	Xid       string            `json:"-"` // the idempotency key; generated if empty
	Name      string            `json:"name"`
	Branches  []Branch          `json:"branches,omitempty"`
	TimeoutMs int64             `json:"timeout_ms,omitempty"`
	Labels    map[string]string `json:"labels,omitempty"`
	Metadata  map[string]string `json:"metadata,omitempty"`
	// The W3C traceparent for the participants; by default that of the joined or handled call.
	TraceParent string `json:"-"`
	// Permits this transaction inside the one of the context, whose rollback will not undo it.
	Independent bool `json:"-"`
}

// Branch describes a branch, which needs an Action or a Topic.
type Branch struct {
	Action      string   `json:"action,omitempty"`
	Topic       string   `json:"topic,omitempty"`
	Payload     any      `json:"payload,omitempty"`
	ID          string   `json:"id,omitempty"`   // by default the verb of the action
	Kind        string   `json:"kind,omitempty"` // tcc (the default), saga, message or notice
	After       []string `json:"after,omitempty"`
	On          string   `json:"on,omitempty"`
	DelayMs     int64    `json:"delay_ms,omitempty"`
	Pivot       bool     `json:"pivot,omitempty"`
	AttemptsMax int      `json:"attempts_max,omitempty"`
	RetryForMs  int64    `json:"retry_for_ms,omitempty"`
	ShareResult bool     `json:"share_result,omitempty"` // with branches that have this one in After
}

// Transaction is the state of a transaction.
type Transaction struct {
	Xid, Name, State, Decision, Reason string
	RefusedBranchID                    string `json:"refused_branch_id"`
	FailedBranchID                     string `json:"failed_branch_id"`
	Branches                           []struct {
		ID, Kind, Action, State, Reason string
		Result                          json.RawMessage
	}
}

// Result decodes the result of a branch's Try, and checks its numbers like those of a payload.
func (t *Transaction) Result(branchID string, into any) error {
	for _, branch := range t.Branches {
		if branch.ID == branchID {
			return decode(branch.Result, into)
		}
	}
	return fmt.Errorf("trypact: %s has no branch %q", t.Xid, branchID)
}

// Error is a final response of the coordinator. Only an Error with a Transaction means that the
// transaction is cancelled. Any other rejects this request, but not earlier ones with the same xid.
type Error struct {
	Xid         string
	Status      int
	Code        string // such as BRANCH_REFUSED; `trypact explain CODE` describes it
	Detail      string
	Reason      string       // of the refusal
	Transaction *Transaction // set if the transaction is cancelled
}

func (e *Error) Error() string { return "trypact: " + e.Code + ": " + e.Detail }

// UnknownOutcomeError means that a request may have had its effect, or may still have it. Repeat
// the request with this Xid to get the outcome.
type UnknownOutcomeError struct {
	Xid   string
	Cause string // of the last attempt; not an error, so that errors.As cannot find an [Error]
}

func (e *UnknownOutcomeError) Error() string {
	return fmt.Sprintf("trypact: the outcome of %s is unknown (%s); "+
		"repeat the request with this xid", e.Xid, e.Cause)
}

// Execute runs a one-shot transaction. Without an error, the transaction is confirmed.
func (c *Client) Execute(ctx context.Context, request Request) (*Transaction, error) {
	if len(request.Branches) == 0 {
		return nil, errors.New("trypact: Execute needs at least one branch")
	}
	ctx, err := request.context(ctx)
	if err != nil {
		return nil, err
	}
	return c.transaction(ctx, "PUT", orNewXid(request.Xid), "", request)
}

// Get returns the state of a transaction.
func (c *Client) Get(ctx context.Context, xid string) (*Transaction, error) {
	return c.transaction(ctx, "GET", xid, "", nil)
}

// Attempt returns the xid for an operation that may be tried again after a Cancel: the first of key,
// key~2, key~3 and so on that is not cancelled. So at most one attempt is confirmed.
func (c *Client) Attempt(ctx context.Context, key string) (string, error) {
	// Such a key would start a second series of attempts, and each series could confirm one.
	if start := strings.TrimRight(key, "0123456789"); start != key && strings.HasSuffix(start, "~") {
		return "", fmt.Errorf(
			"trypact: %s is the xid of an attempt; allowed: a key that does not end in ~NUMBER", key)
	}
	for xid, number := key, 2; ; xid, number = fmt.Sprintf("%s~%d", key, number), number+1 {
		found, err := c.Get(ctx, xid)
		if problem, _ := err.(*Error); problem != nil && problem.Code == "UNKNOWN_TRANSACTION" {
			return xid, nil
		} else if err != nil || found.Decision != "cancel" {
			return xid, err
		}
	}
}

func orNewXid(xid string) string {
	if xid != "" {
		return xid
	}
	return fmt.Sprintf("%012x%s", time.Now().UnixMilli(), randomHex(10))
}

func randomHex(byteCount int) string {
	random := make([]byte, byteCount)
	if _, err := rand.Read(random); err != nil {
		panic(err)
	}
	return hex.EncodeToString(random)
}

func branchPath(id string) string { return "/branches/" + url.PathEscape(id) }

func (c *Client) transaction(
	ctx context.Context, method, xid, path string, request any,
) (transaction *Transaction, err error) {
	body, err := c.send(ctx, method, xid, path, request, "decision")
	if err == nil {
		err = json.Unmarshal(body, &transaction)
	}
	return transaction, err
}

// send repeats a request until its outcome is known. The body of a success has the field `field`.
func (c *Client) send(
	ctx context.Context, method, xid, path string, value any, field string,
) ([]byte, error) {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, defaultDeadline)
		defer cancel()
	}
	request, err := c.newRequest(method, "/v1/transactions/"+url.PathEscape(xid)+path, value)
	if err != nil {
		return nil, err
	}
	if traceParent := scopeOf(ctx).traceParent; traceParent != "" {
		request.Header.Set("traceparent", traceParent)
	}
	ctx = scope{}.bind(ctx) // for an HTTP client with a Transport, this request is no call
	unknown := func(err error) error {
		return &UnknownOutcomeError{xid, fmt.Sprintf("the coordinator at %s: %v", request.URL.Host, err)}
	}
	mayHaveEffect := false
	for backoff := 50 * time.Millisecond; ; backoff = min(2*backoff, 2*time.Second) {
		body, retryAfter, err := c.attempt(ctx, request, field)
		problem, _ := err.(*Error)
		if problem != nil {
			problem.Xid = xid
		}
		switch {
		case err == nil:
			return body, nil
		// Waiting for a participant that is down would hold the reservations of other branches.
		case problem == nil, problem.Status >= 500 && problem.Transaction == nil &&
			problem.Code != "PARTICIPANT_UNAVAILABLE":
			mayHaveEffect = true
		case problem.Status == 408, problem.Status == 429:
		case problem.Transaction != nil, problem.Status == 409, problem.Status == 410,
			problem.Status == 422, !mayHaveEffect, method == "GET":
			return nil, problem
		default:
			// A rejection, for example of an expired token, does not undo an earlier attempt.
			return nil, unknown(err)
		}
		select {
		case <-time.After(retryAfter + time.Duration(mathrand.Int63n(int64(backoff)))):
		case <-ctx.Done():
			if mayHaveEffect {
				err = unknown(err)
			}
			return nil, err
		}
	}
}

func (c *Client) newRequest(method, path string, value any) (*http.Request, error) {
	var body []byte
	var err error
	if method == "PUT" { // it has payloads, whereas the text of a reason may be altered
		body, err = encode(value)
	} else if value != nil {
		body, err = json.Marshal(value)
	}
	if err != nil {
		return nil, err
	}
	address := strings.TrimRight(c.URL, "/") + path
	request, err := http.NewRequest(method, address, bytes.NewReader(body))
	if err != nil || !strings.HasPrefix(address, "http") {
		return nil, errors.New("trypact: the coordinator's URL is invalid; allowed: http(s)://HOST")
	}
	request.Header.Set("Content-Type", "application/json")
	token := []byte(c.Token)
	if c.Token == "" && c.TokenFile != "" {
		if token, err = os.ReadFile(c.TokenFile); err != nil {
			return nil, fmt.Errorf("trypact: TRYPACT_TOKEN_FILE: %w; allowed: a readable file", err)
		}
	}
	if token = bytes.TrimSpace(token); len(token) > 0 {
		request.Header.Set("Authorization", "Bearer "+string(token))
	}
	return request, nil
}

// attempt returns the body of a success, or an error and the time before the next attempt.
func (c *Client) attempt(
	ctx context.Context, request *http.Request, field string,
) ([]byte, time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, attemptTimeout)
	defer cancel()
	request = request.Clone(ctx)
	request.Body, _ = request.GetBody()
	client := *http.DefaultClient
	if c.HTTP != nil {
		client = *c.HTTP
	} else if client.Transport == nil && http.DefaultTransport == standardTransport {
		client.Transport = keepingTransport()
	}
	// A redirect could turn the request into a GET, whose status 200 confirms nothing.
	client.CheckRedirect = func(*http.Request, []*http.Request) error {
		return http.ErrUseLastResponse
	}
	response, err := client.Do(request)
	if err != nil {
		return nil, 0, err
	}
	defer response.Body.Close()
	body, err := io.ReadAll(io.LimitReader(response.Body, responseBytesMax))
	if err != nil {
		return nil, 0, err
	}
	seconds, _ := strconv.Atoi(response.Header.Get("Retry-After"))
	retryAfter := time.Duration(seconds) * time.Second
	contentType, _, _ := mime.ParseMediaType(response.Header.Get("Content-Type"))
	var fields map[string]json.RawMessage
	var problem Error
	switch {
	case response.StatusCode == http.StatusAccepted:
		return nil, retryAfter, errors.New("the transaction is still open")
	case response.StatusCode == http.StatusOK && contentType == "application/json" &&
		json.Unmarshal(body, &fields) == nil && fields[field] != nil:
		return body, 0, nil
	case contentType == "application/problem+json" &&
		json.Unmarshal(body, &problem) == nil && problem.Code != "":
		problem.Status = response.StatusCode
		return nil, retryAfter, &problem
	}
	return nil, retryAfter, fmt.Errorf("status %d, not from a coordinator", response.StatusCode)
}
