package integration

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"strings"
	"testing"

	"trypact.example/trypact"
)

const traceParent = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

func propagatingClient(base http.RoundTripper, services ...string) *http.Client {
	return &http.Client{Transport: must(trypact.NewTransport(base, services...))}
}

// service records the headers of its requests. Its route /join joins, /redirect/STATUS redirects
// to /join or to the parameter `to`, /cut joins and sends half of a body, /status/STATUS responds
// with that status, and any other route responds with 200 without joining.
type service struct {
	url     string
	client  *http.Client
	headers []http.Header
	block   func(context.Context) error
}

func serveService(t *testing.T) *service {
	variable(t, "TRYPACT_URL")
	s := &service{block: func(context.Context) error { return nil }}
	server := httptest.NewServer(s)
	t.Cleanup(server.Close)
	s.url = server.URL
	s.client = propagatingClient(nil, s.url)
	return s
}

// ServeHTTP responds with 200 even after an error of Join, as a careless error handler does.
func (s *service) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	s.headers = append(s.headers, r.Header)
	if status, isRedirect := strings.CutPrefix(r.URL.Path, "/redirect/"); isRedirect {
		http.Redirect(w, r, cmp.Or(r.FormValue("to"), "/join"), must(strconv.Atoi(status)))
		return
	}
	if status, hasStatus := strings.CutPrefix(r.URL.Path, "/status/"); hasStatus {
		w.WriteHeader(must(strconv.Atoi(status)))
		return
	}
	if r.URL.Path == "/join" || r.URL.Path == "/cut" {
		r = r.WithContext(trypact.WithCallID(r.Context(), "inherited"))
		_ = trypact.NewClient().Join(r, func(ctx context.Context, _ *trypact.ActiveTransaction) error {
			return s.block(ctx)
		})
	}
	if r.URL.Path == "/cut" {
		w.Header().Set("Content-Length", "2")
		fmt.Fprint(w, "o")
	}
}

func (s *service) call(ctx context.Context, path string, header http.Header) error {
	request := must(http.NewRequestWithContext(ctx, "POST", s.url+path, strings.NewReader("{}")))
	maps.Copy(request.Header, header)
	response, err := s.client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	_, err = io.ReadAll(response.Body)
	return err
}

// received returns the value of a header in each request.
func (s *service) received(name string) []string {
	var values []string
	for _, header := range s.headers {
		values = append(values, strings.Join(header.Values(name), ","))
	}
	return values
}

func runOrder(ctx context.Context, xid string, block func(context.Context) error) error {
	order := trypact.Request{Xid: xid, Name: "order", Requires: []string{}, TraceParent: traceParent}
	_, err := trypact.NewClient().Run(ctx, order,
		func(ctx context.Context, _ *trypact.Transaction) error { return block(ctx) })
	return err
}

func copiedHeaders() http.Header {
	return http.Header{
		"Trypact-Xid": {"other"}, "trypact-call": {"a", "b"},
		"TRYPACT-SECRET": {"other"}, "Trypact-Run": {"other"},
	}
}

func expectValues(t *testing.T, actual []string, expected ...string) {
	t.Helper()
	if !slices.Equal(actual, expected) {
		t.Fatalf("values %q, expected %q", actual, expected)
	}
}

func expectMessage(t *testing.T, err error, part string) {
	t.Helper()
	if err == nil || !strings.Contains(err.Error(), part) {
		t.Fatalf("error %v, expected %q", err, part)
	}
}

func TestCommitIsRejectedAndRollsBackWhenAServiceHasNotJoined(t *testing.T) {
	s := serveService(t)
	err := runOrder(background, "", func(ctx context.Context) error {
		return s.call(ctx, "/plain", nil)
	})
	xid := expectRefused(t, err, "CALL_NOT_JOINED").Xid
	expectValues(t, []string{string(must(trypact.NewClient().Get(background, xid)).Decision)}, "cancel")
}

func TestRetriedRunNeedsReceiptsOfItsOwn(t *testing.T) {
	s := serveService(t)
	order := func(xid, path string) error {
		return runOrder(background, xid, func(ctx context.Context) error {
			return s.call(ctx, path, nil)
		})
	}
	must(0, order("", "/join"))
	xid := s.received("trypact-xid")[0]
	must(0, order(xid, "/join"))
	expectRefused(t, order(xid, "/plain"), "ALREADY_CONFIRMED")
}

func TestJoinLeavesNoReceiptWhenItsBlockFails(t *testing.T) {
	s := serveService(t)
	s.block = func(context.Context) error { return errors.New("failed") }
	err := runOrder(background, "", func(ctx context.Context) error {
		return s.call(ctx, "/join", nil)
	})
	expectRefused(t, err, "CALL_NOT_JOINED")
}

func TestJoinLeavesNoReceiptWhenAProxyDropsTheRunHeader(t *testing.T) {
	variable(t, "TRYPACT_URL")
	err := runOrder(background, "", func(ctx context.Context) error {
		request := httptest.NewRequest("POST", "/", nil)
		call := must(trypact.BeginCall(ctx, "Debit"))
		must(0, call.WriteHeaders(request.Header))
		request.Header.Del("trypact-run")
		call.SetStatus(http.StatusOK)
		return trypact.NewClient().Join(request,
			func(context.Context, *trypact.ActiveTransaction) error { return nil })
	})
	expectRefused(t, err, "CALL_NOT_JOINED")
}

func TestJoinCancelsWhenAFurtherServiceHasNotJoined(t *testing.T) {
	middle, last := serveService(t), serveService(t)
	middle.block = func(ctx context.Context) error { return last.call(ctx, "/plain", nil) }
	err := runOrder(background, "", func(ctx context.Context) error {
		return middle.call(ctx, "/join", nil)
	})
	expectCancelled(t, err, "TRANSACTION_CANCELLED")
	expectMessage(t, err, "CALL_NOT_JOINED")
}

func TestJoinCancelsWhenItsOnlyCallHasFailed(t *testing.T) {
	middle, last := serveService(t), serveService(t)
	middle.block = func(ctx context.Context) error { return last.call(ctx, "/status/429", nil) }
	err := runOrder(background, "", func(ctx context.Context) error {
		return middle.call(ctx, "/join", nil)
	})
	expectCancelled(t, err, "TRANSACTION_CANCELLED")
	expectMessage(t, err, "in call POST /join:")
	expectMessage(t, err, "POST /status/429 (429)")
}

func TestBlocksInheritNeitherTheRunNorTheIDOfACall(t *testing.T) {
	middle, last := serveService(t), serveService(t)
	middle.block = func(ctx context.Context) error {
		return last.call(ctx, "/join", middle.headers[0])
	}
	must(0, runOrder(trypact.WithCallID(background, "inherited"), "",
		func(ctx context.Context) error { return middle.call(ctx, "/join", nil) }))
	expectValues(t, last.received("trypact-call"), "call/call")
	if run := last.received("trypact-run")[0]; run == middle.received("trypact-run")[0] {
		t.Fatalf("both blocks have the run id %q", run)
	}
}

func TestTransportFollowsARedirectInTheSameCall(t *testing.T) {
	for _, status := range []string{"301", "303", "307", "308"} {
		s := serveService(t)
		must(0, runOrder(background, "", func(ctx context.Context) error {
			return errors.Join(s.call(ctx, "/redirect/"+status, nil), s.call(ctx, "/join", nil))
		}))
		expectValues(t, s.received("trypact-call"), "call", "call", "call-2")
	}
}

func TestTransportPreventsTheCommitWhenARedirectHasNoResponse(t *testing.T) {
	s := serveService(t)
	s.block = func(context.Context) error { panic(http.ErrAbortHandler) }
	err := runOrder(background, "", func(ctx context.Context) error {
		_ = s.call(ctx, "/redirect/307", nil)
		return nil
	})
	expectRefused(t, err, "TRY_UNSETTLED")
}

func TestTransportReplacesCopiedHeadersAndRemovesThemOutside(t *testing.T) {
	s := serveService(t)
	must(0, s.call(background, "/plain", copiedHeaders()))
	must(0, runOrder(background, "", func(ctx context.Context) error {
		must(0, s.call(trypact.Outside(ctx), "/plain", copiedHeaders()))
		return s.call(ctx, "/join", copiedHeaders())
	}))
	expectValues(t, s.received("trypact-xid")[:2], "", "")
	expectValues(t, s.received("trypact-run")[:2], "", "")
	expectValues(t, s.received("trypact-call"), "", "", "call")
	expectValues(t, s.received("trypact-secret"), "", "", "")
	expectValues(t, s.received("traceparent"), "", traceParent, traceParent)
}

func TestExplicitIDRetriesACallButNotANumberedOne(t *testing.T) {
	s := serveService(t)
	must(0, runOrder(background, "", func(ctx context.Context) error {
		must(0, s.call(trypact.WithCallID(ctx, "pay"), "/join", nil))
		must(0, s.call(ctx, "/join", nil))
		expectMessage(t, s.call(trypact.WithCallID(ctx, "call"), "/join", nil), "choose another id")
		return s.call(trypact.WithCallID(ctx, "pay"), "/join", nil)
	}))
	expectValues(t, s.received("trypact-call"), "pay", "call", "pay")
}

func TestTransportPreventsTheCommitWhenABodyIsCut(t *testing.T) {
	s := serveService(t)
	err := runOrder(background, "", func(ctx context.Context) error {
		expectMessage(t, s.call(ctx, "/cut", nil), "unexpected EOF")
		return nil
	})
	expectRefused(t, err, "TRY_UNSETTLED")
}

func TestContextWithCallIDRetriesItsCallUntilASuccess(t *testing.T) {
	s := serveService(t)
	must(0, runOrder(background, "", func(ctx context.Context) error {
		pay := trypact.WithCallID(ctx, "pay")
		must(0, s.call(pay, "/status/503", nil))
		must(0, s.call(pay, "/status/429", nil))
		expectMessage(t, s.call(pay, "/cut", nil), "unexpected EOF")
		return s.call(pay, "/redirect/307", nil)
	}))
	expectValues(t, s.received("trypact-call"), "pay", "pay", "pay", "pay", "pay")
}

func TestContextWithCallIDRejectsARequestAfterASuccess(t *testing.T) {
	s := serveService(t)
	err := runOrder(background, "", func(ctx context.Context) error {
		pay := trypact.WithCallID(ctx, "pay")
		must(0, s.call(pay, "/join", nil))
		expectMessage(t, s.call(pay, "/join", nil), "its own id")
		return s.call(trypact.WithCallID(ctx, "pay"), "/join", nil)
	})
	expectRefused(t, err, "TRY_UNSETTLED")
	expectValues(t, s.received("trypact-call"), "pay", "pay")
}

func TestBeginCallRejectsAnInvalidID(t *testing.T) {
	for _, id := range []string{"", "a/b", "a b", "é", "a\n", ".."} {
		_, err := trypact.BeginCall(trypact.WithCallID(background, id), "Debit")
		expectMessage(t, err, "must consist of visible ASCII")
	}
}

func TestTransportReplacesALoneCallHeader(t *testing.T) {
	s := serveService(t)
	must(0, runOrder(background, "", func(ctx context.Context) error {
		return s.call(ctx, "/join", http.Header{"Trypact-Call": {"pay"}})
	}))
	expectValues(t, s.received("trypact-call"), "call")
}

func TestNewTransportRejectsMissingAndMalformedServices(t *testing.T) {
	_, err := trypact.NewTransport(nil)
	expectMessage(t, err, "at least one service")
	for _, service := range []string{
		"", "wallet", "wallet:80", "ftp://a", "http://", "http://u:p@a", "http://a?b", "http://a#b", "http://a/*",
	} {
		_, err := trypact.NewTransport(nil, "http://storage", service)
		expectMessage(t, err, "service 2 of NewTransport is invalid")
	}
}

func TestTransportPropagatesOnlyToItsServices(t *testing.T) {
	variable(t, "TRYPACT_URL")
	var ids []string
	record := roundTripper(func(r *http.Request) (*http.Response, error) {
		ids = append(ids, r.Header.Get("trypact-call"))
		return nil, io.EOF
	})
	s := service{client: propagatingClient(record, "http://Wallet/api/", "https://storage:443")}
	must(0, runOrder(background, "", func(ctx context.Context) error {
		for _, other := range []string{
			"https://wallet/api", "http://wallet:81/api", "http://wallet/apis", "http://wallet/api/../token",
			"https://storage.example", "https://storage:4430",
		} {
			_ = s.call(ctx, other, http.Header{"Trypact-Call": {"copied"}})
		}
		for _, listed := range []string{"http://wallet/api?a", "http://WALLET:80/api/b", "https://storage"} {
			_ = s.call(trypact.Optional(ctx), listed, nil)
		}
		return nil
	}))
	expectValues(t, ids, "", "", "", "", "", "", "call", "call-2", "call-3")
}

func TestRedirectLosesItsHeadersButSetsTheStatusWhenItLeavesTheServices(t *testing.T) {
	s, other := serveService(t), serveService(t)
	err := runOrder(background, "", func(ctx context.Context) error {
		return s.call(ctx, "/redirect/307?to="+other.url+"/redirect/307?to="+s.url+"/status/403", nil)
	})
	expectMessage(t, err, "POST /redirect/307 (403)")
	expectValues(t, other.received("trypact-call"), "")
	expectValues(t, s.received("trypact-call"), "call", "")
}

func TestRetryByTheBaseTransportBelongsToTheSameCall(t *testing.T) {
	s := serveService(t)
	s.client = propagatingClient(roundTripper(func(r *http.Request) (*http.Response, error) {
		must(http.DefaultTransport.RoundTrip(r)).Body.Close()
		again := r.Clone(r.Context())
		again.URL.Path = "/join"
		again.Body = must(r.GetBody())
		return http.DefaultTransport.RoundTrip(again)
	}), s.url)
	must(0, runOrder(background, "", func(ctx context.Context) error {
		return s.call(ctx, "/status/401", nil)
	}))
	expectValues(t, s.received("trypact-call"), "call", "call")
}

func TestCallIsOptionalOnlyIfAllItsRequestsAre(t *testing.T) {
	s := serveService(t)
	order := func(path string, areOptional ...bool) error {
		// The block does not inherit this scope.
		return runOrder(trypact.Optional(background), "", func(ctx context.Context) error {
			for _, isOptional := range areOptional {
				pay := trypact.WithCallID(ctx, "pay")
				if isOptional {
					pay = trypact.Optional(pay)
				}
				_ = s.call(pay, path+"?key=secret", nil)
			}
			return nil
		})
	}
	for path, message := range map[string]string{
		"/status/429": "POST /status/429 (429)",
		"/status/503": "POST /status/503: it has the status 503",
		"/cut":        "POST /cut: it has no complete response",
	} {
		must(0, order(path, true, true))
		expectMessage(t, order(path, true, false, true), message)
	}
	expectRefused(t, order("/plain", true), "CALL_NOT_JOINED")
}

func TestUndeclaredCallPreventsTheCommitEvenIfADeclarationFollows(t *testing.T) {
	s := serveService(t)
	_, err := trypact.NewClient().Run(background, trypact.Request{Name: "order"},
		func(ctx context.Context, tx *trypact.Transaction) error {
			expectMessage(t, s.call(trypact.Optional(ctx), "/join", nil), "declare the participants")
			return tx.Require()
		})
	expectMessage(t, err, "declare the participants")
	expectValues(t, s.received("trypact-call"))
}

func TestRequirementIsRejectedWhenItCannotBeChecked(t *testing.T) {
	variable(t, "TRYPACT_URL")
	client, order := trypact.NewClient(), trypact.Request{Name: "order", Requires: []string{}}
	var ended *trypact.Transaction
	must(client.Run(background, order, func(_ context.Context, tx *trypact.Transaction) error {
		ended = tx
		return nil
	}))
	expectMessage(t, ended.Require("bank"), "has ended")
	order.Branches = []trypact.Branch{debit}
	expectMessage(t, execute(background, order), "takes no Requires")
}

func TestRetryPreventsTheCommitUntilItHasAStatus(t *testing.T) {
	s := serveService(t)
	err := runOrder(background, "", func(ctx context.Context) error {
		must(0, s.call(trypact.WithCallID(ctx, "pay"), "/join", nil))
		must(trypact.BeginCall(trypact.WithCallID(ctx, "pay"), "Debit"))
		return nil
	})
	expectRefused(t, err, "TRY_UNSETTLED")
}

func TestCallIsRejectedAfterTheEndOfItsBlock(t *testing.T) {
	variable(t, "TRYPACT_URL")
	var ended context.Context
	var call *trypact.OutgoingCall
	must(0, runOrder(background, "", func(ctx context.Context) error {
		ended = ctx
		call = must(trypact.BeginCall(trypact.Optional(ctx), "Debit"))
		call.SetStatus(http.StatusNotFound)
		return nil
	}))
	_, err := trypact.BeginCall(ended, "Debit")
	expectMessage(t, err, "has ended")
	expectMessage(t, call.WriteHeaders(http.Header{}), "has ended")
}

func TestCallWritesMetadataAndJudgesGRPCCodes(t *testing.T) {
	variable(t, "TRYPACT_URL")
	const ok, notFound, unavailable = 0, 5, 14
	order := func(code uint32) error {
		return runOrder(background, "", func(ctx context.Context) error {
			call := must(trypact.BeginCall(ctx, "Debit"))
			metadata := copiedHeaders()
			must(0, call.WriteMetadata(metadata))
			keys := slices.Sorted(maps.Keys(metadata))
			expectValues(t, keys, "traceparent", "trypact-call", "trypact-run", "trypact-xid")
			call.SetGRPCCode(code)
			return nil
		})
	}
	expectRefused(t, order(ok), "CALL_NOT_JOINED")
	expectMessage(t, order(notFound), "Debit (gRPC status 5)")
	expectRefused(t, order(unavailable), "TRY_UNSETTLED")
}

func incomingRequest() *http.Request {
	request := httptest.NewRequest("POST", "/", nil)
	request.Header.Set("trypact-xid", "t-1")
	request.Header.Set("trypact-call", "call")
	return request
}

func TestJoinRejectsMalformedHeadersBeforeItsBlock(t *testing.T) {
	for _, name := range []string{"Trypact-Xid", "Trypact-Call", "Trypact-Secret", "Trypact-Run"} {
		for _, values := range [][]string{{".."}, {"."}, {"a", "a"}, {"a, b"}, {"é"}} {
			request := incomingRequest()
			request.Header[name] = values
			err := trypact.NewClient().Join(request, func(context.Context, *trypact.ActiveTransaction) error {
				return fmt.Errorf("the block has run with %s: %q", name, values)
			})
			expectRefused(t, err, "INVALID_ARGUMENT")
			expectMessage(t, err, strings.ToLower(name))
		}
	}
}

func TestJoinRejectsASecondBlockInsideTheSameCall(t *testing.T) {
	client, request := trypact.NewClient(), incomingRequest()
	failing := func(context.Context, *trypact.ActiveTransaction) error {
		return errors.New("the block has run")
	}
	err := client.Join(request, func(ctx context.Context, _ *trypact.ActiveTransaction) error {
		for _, inner := range []*http.Request{request, request.WithContext(background), request.Clone(ctx)} {
			expectMessage(t, client.Join(inner, failing), "already joined")
		}
		// Another delivery of the same call can run at the same time.
		return client.Join(incomingRequest(), failing)
	})
	expectMessage(t, err, "the block has run")
	expectMessage(t, client.Join(request, failing), "the block has run")
}
