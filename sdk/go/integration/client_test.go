package integration

import (
	"context"
	"database/sql"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trypact.example/trypact"
)

var (
	background = context.Background()
	debit      = trypact.Branch{Action: "bank.debit", Payload: amount{9007199254740993}}
)

// serveBank serves a bank at the address with which it is registered.
func serveBank(t *testing.T) *bank {
	b := newBank(t, trypact.PostgreSQL)
	server := &http.Server{Handler: b}
	go server.Serve(must(net.Listen("tcp", variable(t, "BANK_ADDRESS"))))
	t.Cleanup(func() { server.Shutdown(background) })
	return b
}

func (b *bank) request() trypact.Request {
	return trypact.Request{Xid: b.xid, Name: "pay", Branches: []trypact.Branch{debit}}
}

// behindProxy returns a client whose first requests get these responses instead of the real ones.
func behindProxy(t *testing.T, faults ...http.HandlerFunc) *trypact.Client {
	forward := httputil.NewSingleHostReverseProxy(must(url.Parse(variable(t, "TRYPACT_URL"))))
	var requests atomic.Int32
	proxy := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if index := int(requests.Add(1)) - 1; index < len(faults) {
			forward.ServeHTTP(httptest.NewRecorder(), r)
			faults[index](w, r)
		} else {
			forward.ServeHTTP(w, r)
		}
	}))
	t.Cleanup(proxy.Close)
	return &trypact.Client{URL: proxy.URL}
}

func TestConcurrentRequestsKeepConnectionsOfTheirOwn(t *testing.T) {
	const concurrency, rounds = 16, 10
	var peers sync.Map
	var connections, requests atomic.Int32
	var arrived [rounds]sync.WaitGroup
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if _, isKnown := peers.LoadOrStore(r.RemoteAddr, true); !isKnown {
			connections.Add(1)
		}
		round := &arrived[(requests.Add(1)-1)/concurrency]
		round.Done()
		round.Wait()
		respond(200, "application/json", `{"decision": "confirm"}`)(w, r)
	}))
	defer server.Close()
	// These limits would leave the concurrent requests waiting for each other.
	standard := http.DefaultTransport.(*http.Transport)
	limited := standard.Clone()
	limited.MaxConnsPerHost = 1
	http.DefaultTransport = limited
	http.DefaultClient.Transport = limited
	defer func() {
		http.DefaultTransport = standard
		http.DefaultClient.Transport = nil
	}()
	client := &trypact.Client{URL: server.URL}
	request := trypact.Request{Branches: []trypact.Branch{{Action: "other.debit"}}}
	for round := range rounds {
		arrived[round].Add(concurrency)
		var running sync.WaitGroup
		for range concurrency {
			running.Go(func() { must(client.Execute(background, request)) })
		}
		running.Wait()
	}
	if count := connections.Load(); count > 3*concurrency {
		t.Fatalf("%d connections for %d concurrent requests", count, concurrency)
	}
}

func respond(status int, contentType, body string, header ...string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Content-Type", contentType)
		if header != nil {
			w.Header().Set(header[0], header[1])
		}
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

func problem(status int, code string, header ...string) http.HandlerFunc {
	body := `{"code": "` + code + `"}`
	return respond(status, "application/problem+json", body, header...)
}

func disconnect(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }

// expectOnly returns the error of type E, and fails if errors.As finds one of the two other types.
func expectOnly[E error](t *testing.T, err error) (found E) {
	t.Helper()
	matches := 0
	for _, target := range []any{
		new(*trypact.TransactionCancelledError), new(*trypact.OutcomeUnknownError), new(*trypact.RequestRefusedError),
	} {
		if errors.As(err, target) {
			matches++
		}
	}
	if !errors.As(err, &found) || matches != 1 {
		t.Fatalf("error %T (%[1]v), expected only %T", err, found)
	}
	return found
}

func expectRefused(t *testing.T, err error, code string) *trypact.RequestRefusedError {
	t.Helper()
	refused := expectOnly[*trypact.RequestRefusedError](t, err)
	if refused.Code != code {
		t.Fatalf("error %v, expected %s", err, code)
	}
	return refused
}

func expectCancelled(t *testing.T, err error, code string) *trypact.TransactionCancelledError {
	t.Helper()
	cancelled := expectOnly[*trypact.TransactionCancelledError](t, err)
	if cancelled.Code != code || cancelled.Outcome.Decision != trypact.DecisionCancel {
		t.Fatalf("error %v with %+v, expected %s", err, cancelled.Outcome, code)
	}
	return cancelled
}

func TestAttemptRefusesAnInvalidKey(t *testing.T) {
	client := &trypact.Client{URL: variable(t, "TRYPACT_URL")}
	for _, key := range []string{"", "a~2", "a b"} {
		_, err := client.Attempt(background, key)
		expectRefused(t, err, "INVALID_ARGUMENT")
	}
}

func TestClientRetriesWithItsGeneratedXid(t *testing.T) {
	b := serveBank(t)
	client := behindProxy(t, disconnect, respond(200, "text/html", "<html>"),
		respond(200, "application/json", "{}"),
		respond(202, "application/json", `{"decision": "undecided"}`),
		respond(302, "text/html", "", "Location", "/healthz"), problem(503, "NOT_READY"))
	confirmed := must(client.Execute(background, trypact.Request{
		Name: "pay", Branches: []trypact.Branch{debit},
	}))
	var result amount
	if err := confirmed.Result("debit", &result); err != nil || result != debit.Payload {
		t.Fatal(result, err)
	}
	if branch := confirmed.Branches[0]; branch.Kind != trypact.KindTCC || branch.State != trypact.BranchConfirmed {
		t.Fatal(branch)
	}
	if got := must(client.Get(background, confirmed.Xid)); got.State != trypact.StateConfirmed {
		t.Fatal(got)
	}
	b.xid = confirmed.Xid
	b.expectEffects("confirm9007199254740993 try")
}

func TestClientReturnsFinalErrorsAfterALostResponse(t *testing.T) {
	b := serveBank(t)
	b.returns(nil, trypact.Refuse("NO"))
	_, err := behindProxy(t, disconnect).Execute(background, b.request())
	if refused := expectCancelled(t, err, "BRANCH_REFUSED"); refused.Reason != "NO" {
		t.Fatal(refused)
	}
	request := b.request()
	request.Branches[0].Payload = "other"
	_, err = behindProxy(t, disconnect).Execute(background, request)
	expectRefused(t, err, "XID_CONFLICT")
	request.Xid += "invalid"
	_, err = behindProxy(t, disconnect).Execute(background, request)
	expectCancelled(t, err, "TRANSACTION_FAILED")
}

func TestClientReportsARejectionAsUnknownAfterALostResponse(t *testing.T) {
	b := serveBank(t)
	for _, rejection := range []http.HandlerFunc{
		problem(401, "UNAUTHENTICATED"), problem(429, "OVERLOADED", "Retry-After", "3600"),
	} {
		execute := func(faults ...http.HandlerFunc) error {
			ctx, cancel := context.WithCancel(background)
			defer cancel()
			client := behindProxy(t, faults...)
			client.HTTP = &http.Client{Transport: cancelAfterRejection(cancel)}
			_, err := client.Execute(ctx, b.request())
			return err
		}
		expectOnly[*trypact.RequestRefusedError](t, execute(rejection))
		err := execute(disconnect, rejection)
		if expectOnly[*trypact.OutcomeUnknownError](t, err).Xid != b.xid {
			t.Fatal(err)
		}
		if !strings.Contains(err.Error(), "the coordinator at 127.0.0.1:") {
			t.Fatal(err)
		}
	}
}

// cancelAfterRejection is a transport that ends the client's context after a response.
type cancelAfterRejection func()

func (cancel cancelAfterRejection) RoundTrip(r *http.Request) (*http.Response, error) {
	response, err := http.DefaultTransport.RoundTrip(r)
	if err == nil {
		response.Body = io.NopCloser(strings.NewReader(string(must(io.ReadAll(response.Body)))))
		cancel()
	}
	return response, err
}

func TestInteractiveTransactionRejectsADuplicateIDAndRollsBack(t *testing.T) {
	b := serveBank(t)
	order := trypact.Request{Xid: b.xid, Name: "pay", Requires: []string{}}
	debitTwice := func(ctx context.Context, tx *trypact.Transaction) error {
		var result amount
		if err := tx.Try(ctx, debit, &result); err != nil {
			return err
		}
		if result != debit.Payload {
			t.Error(result)
		}
		return tx.Try(ctx, debit, nil)
	}
	_, err := trypact.NewClient().Run(background, order, debitTwice)
	expectMessage(t, err, "give each branch its own ID")
	_, err = trypact.NewClient().Run(background, order, func(context.Context, *trypact.Transaction) error { return nil })
	if expectCancelled(t, err, "TRANSACTION_CANCELLED").Xid != b.xid {
		t.Fatal(err)
	}
}

func TestBlockBeginsWithItsConcurrentFirstTries(t *testing.T) {
	b, client := serveBank(t), trypact.NewClient()
	var requests atomic.Int32
	var arrived sync.WaitGroup
	arrived.Add(2)
	client.HTTP = &http.Client{Transport: roundTripper(func(r *http.Request) (*http.Response, error) {
		requests.Add(1)
		if strings.Contains(r.URL.Path, "/branches/") {
			arrived.Done()
			arrived.Wait()
		}
		return http.DefaultTransport.RoundTrip(r)
	})}
	confirmed := must(client.Run(background, trypact.Request{Xid: b.xid, Name: "pay"},
		func(ctx context.Context, tx *trypact.Transaction) error {
			second, done := debit, make(chan error)
			second.ID = "second"
			go func() { done <- tx.Try(ctx, second, nil) }()
			return errors.Join(tx.Try(ctx, debit, nil), <-done)
		}))
	if requests.Load() != 3 || len(confirmed.Branches) != 2 {
		t.Fatal(requests.Load(), "requests for", confirmed)
	}
}

func TestBlockRollsBackOnlyIfItMayHaveBegun(t *testing.T) {
	b, client := serveBank(t), trypact.NewClient()
	order := func(ctx context.Context, xid string) error {
		_, err := client.Run(ctx, trypact.Request{Xid: xid, Name: "pay"},
			func(ctx context.Context, tx *trypact.Transaction) error { return tx.Try(ctx, debit, nil) })
		return err
	}
	must(client.Run(background, trypact.Request{Xid: b.xid, Name: "other"},
		func(ctx context.Context, other *trypact.Transaction) error {
			must(0, other.Try(ctx, debit, nil))
			expectRefused(t, order(background, other.Xid), "XID_CONFLICT")
			return nil
		}))
	b.expectEffects("confirm9007199254740993 try")

	b.xid += "/late"
	ended, cancel := context.WithCancel(background)
	cancel()
	expectMessage(t, order(ended, b.xid), "is unknown")
	// The first Try arrives after the rollback.
	expectCancelled(t, order(background, b.xid), "TRANSACTION_CANCELLED")
	b.expectEffects("")
}

func TestBlockRollsBackWhenItsContextEndsBeforeTheCommit(t *testing.T) {
	b, client := serveBank(t), trypact.NewClient()
	ctx, cancel := context.WithCancel(background)
	defer cancel()
	_, err := client.Run(ctx, trypact.Request{Xid: b.xid, Name: "pay"},
		func(ctx context.Context, tx *trypact.Transaction) error {
			defer cancel()
			return tx.Try(ctx, debit, nil)
		})
	expectOnly[*trypact.OutcomeUnknownError](t, err)
	if found := must(client.Get(background, b.xid)); found.Decision != trypact.DecisionCancel {
		t.Fatal(found)
	}
}

func TestIndependentTransactionOutlastsTheRollbackOfItsBlock(t *testing.T) {
	b, client, failure := serveBank(t), trypact.NewClient(), errors.New("failed")
	inner := b.request()
	inner.Independent = true
	_, err := client.Run(background, trypact.Request{Name: "outer"},
		func(ctx context.Context, _ *trypact.Transaction) error {
			must(client.Execute(ctx, inner))
			return failure
		})
	if err != failure {
		t.Fatal(err)
	}
	b.expectEffects("confirm9007199254740993 try")
}

func TestCompletionIsReported(t *testing.T) {
	b, keys, done := serveBank(t), make(chan trypact.Key), make(chan error)
	b.then = func(_ context.Context, _ *sql.Tx, c call) (any, error) {
		keys <- c.Key
		return nil, trypact.ErrPending
	}
	go func() {
		_, err := trypact.NewClient().Execute(background, b.request())
		done <- err
	}()
	select {
	case key := <-keys:
		must(0, b.Complete(background, key, trypact.Refuse("NO"), nil))
	case <-time.After(time.Minute):
		t.Fatal("no Try")
	}
	if expectCancelled(t, <-done, "BRANCH_REFUSED"); b.log.Len() > 0 {
		t.Fatal(&b.log)
	}
}

func TestResultThatIsTooLargeFailsItsBranchWithItsSize(t *testing.T) {
	b := serveBank(t)
	var tries atomic.Int32
	b.then = func(context.Context, *sql.Tx, call) (any, error) {
		tries.Add(1)
		return strings.Repeat("x", 65535), nil
	}
	_, err := trypact.NewClient().Execute(background, b.request())
	expectCancelled(t, err, "TRANSACTION_FAILED")
	expectMessage(t, err, "it has 65537 bytes as JSON, but may have at most 65536")
	if tries.Load() != 1 {
		t.Fatal(tries.Load(), "attempts")
	}
	b.expectEffects("")
}

func TestClientSendsDurationsAndRejectsThoseWithoutAUnit(t *testing.T) {
	var sent []byte
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		sent = must(io.ReadAll(r.Body))
		respond(200, "application/json", `{"decision": "confirm"}`)(w, r)
	}))
	defer server.Close()
	execute := func(timeout, delay, retryFor time.Duration) error {
		notice := trypact.Branch{
			Action: "mail.send", Kind: trypact.KindNotice, On: trypact.OnAny, Delay: delay, RetryFor: retryFor,
		}
		request := trypact.Request{Name: "order", Timeout: timeout, Branches: []trypact.Branch{notice}}
		_, err := (&trypact.Client{URL: server.URL}).Execute(background, request)
		return err
	}
	must(0, execute(time.Second, time.Minute, time.Hour))
	expectValues(t, []string{string(sent)}, `{"name":"order","branches":[{"action":"mail.send",`+
		`"kind":"notice","on":"any","delay_ms":60000,"retry_for_ms":3600000}],"timeout_ms":1000}`)
	expectMessage(t, execute(10_000, 0, 0), "Timeout must be at least 1ms, got 10µs")
	expectMessage(t, execute(0, 10_000, 0), "Delay must be at least 1ms, got 10µs")
	expectMessage(t, execute(0, 0, -time.Second), "RetryFor must be at least 1ms, got -1s")
}
