package integration

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"trypact.example/trypact"
)

type page struct{ ID string }

// charge has a secret, and generates its reference.
type charge struct{ Card, Reference string }

var references atomic.Int32

func (c *charge) UnmarshalJSON(data []byte) error {
	type plain charge
	c.Reference = fmt.Sprint("ref-", references.Add(1))
	return json.Unmarshal(data, (*plain)(c))
}

type (
	chargeCall    = trypact.Call[charge]
	chargeHandler = trypact.TryHandler[trypact.Effect, charge]
)

// gateway is a bank with external actions. Its pool has one connection, so a handler can send
// another call only if the library holds no connection.
type gateway struct {
	*bank
	handle chargeHandler
	// For each run, its operation, the state of its effect and the id of its stored page.
	runs []string
}

func newGateway(b *bank) *gateway {
	g := &gateway{bank: b}
	g.answers(nil, nil)
	try := func(ctx context.Context, effect trypact.Effect, c chargeCall) (any, error) {
		var stored page
		must(0, c.TryResult(&stored))
		g.runs = append(g.runs, strings.TrimSpace(fmt.Sprintf("%s %s %s", c.Operation, effect.State, stored.ID)))
		return g.handle(ctx, effect, c)
	}
	finish := func(ctx context.Context, effect trypact.Effect, c chargeCall) error {
		_, err := try(ctx, effect, c)
		return err
	}
	trypact.TCC(b.External(), "bank.charge", try, finish, finish)
	trypact.Saga(b.External(), "bank.charge", try, finish)
	trypact.Message(b.External(), "bank.charge", finish)
	return g
}

func onBothGateways(t *testing.T, test func(*gateway)) {
	onBothDatabases(t, func(b *bank) { test(newGateway(b)) })
}

func (g *gateway) answers(result any, err error) {
	g.handle = func(context.Context, trypact.Effect, chargeCall) (any, error) { return result, err }
}

// call expects the answer to an operation. The fields replace those of an ordinary first call.
func (g *gateway) call(operation, expected string, fields ...string) {
	g.t.Helper()
	kind := "tcc"
	if operation == "deliver" {
		kind = "message"
	}
	body := g.body("bank.charge", kind, operation, `{"Card": "4242424242424242"}`)
	body = strings.Join(append([]string{strings.TrimSuffix(body, "}")}, fields...), ", ") + "}"
	g.expect(signed(body, time.Now()), expected)
}

// overtakenBy lets the next run send other calls before it ends with this result.
func (g *gateway) overtakenBy(calls func(), result any, err error) {
	g.handle = func(context.Context, trypact.Effect, chargeCall) (any, error) {
		g.answers(nil, nil)
		calls()
		return result, err
	}
}

// expectRuns checks the runs of the current branch, and begins another branch.
func (g *gateway) expectRuns(expected ...string) {
	g.t.Helper()
	if !slices.Equal(g.runs, expected) {
		g.t.Fatalf("runs %q, expected %q", g.runs, expected)
	}
	g.runs = nil
	g.xid += "+"
	g.answers(nil, nil)
}

const (
	noResult    = `200 {"ok": null}`
	failed      = `500 {"error": "handler_failed"`
	pendingPage = `202 {"pending": true, "result": {"ID": "p1"}}`
	paidPage    = `200 {"ok": {"ID": "p1"}}`
	retried     = `"attempt": 2`
)

func TestExternalOperationRunsOnce(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		g.answers(page{"p1"}, nil)
		for range 2 {
			g.call("try", paidPage)
			g.call("confirm", noResult)
		}
		g.expectRuns("try nothing", "confirm done p1")
		g.call("deliver", noResult)
		g.call("deliver", noResult)
		g.expectRuns("deliver nothing")
		g.call("cancel", noResult)
		g.call("try", `200 {"refused": "ALREADY_CANCELLED`)
		g.expectRuns()
	})
}

func TestEffectHasKeysThatNoOtherBranchCanHave(t *testing.T) {
	g := newGateway(newBank(t, trypact.PostgreSQL))
	g.xid += "%2F"
	branch := "a1/" + strings.Replace(strings.TrimSuffix(g.xid, "%2F"), "/", "%2F", 1) + "%252F/b"
	g.handle = func(_ context.Context, effect trypact.Effect, c chargeCall) (any, error) {
		if effect.Branch != branch || effect.Key != branch+"/"+string(c.Operation) {
			t.Error(effect)
		}
		return nil, nil
	}
	g.call("try", noResult, `"key_prefix": "a1/"`)
	g.call("cancel", noResult, `"key_prefix": "b2/"`)
	g.expectRuns("try nothing", "cancel done")
}

func TestExternalCancelRunsAfterEachFailureOfItsTry(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		for _, result := range []any{errors.New("lost"), false, strings.Repeat("x", 64<<10), make(chan int)} {
			g.answers(result, nil)
			g.call("try", failed)
			g.answers(nil, nil)
			g.call("cancel", noResult)
			g.expectRuns("try nothing", "cancel unknown")
		}
		g.handle = func(context.Context, trypact.Effect, chargeCall) (any, error) { panic("lost") }
		g.call("try", failed)
		g.answers(nil, trypact.RetryLater(time.Second))
		g.call("cancel", `503 {"retry": "the handler has returned RetryLater"}`)
		g.answers(nil, trypact.ErrPending)
		g.call("cancel", `202 {"pending": true}`)
		g.answers(nil, nil)
		g.call("cancel", noResult)
		g.expectRuns("try nothing", "cancel unknown", "cancel unknown", "cancel unknown")
	})
}

func TestFirstProvisionalResultStaysAndNoZeroValueErasesIt(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		for _, zero := range []any{nil, "", 0, page{}, &page{}, (*page)(nil), map[string]any{}} {
			g.answers(zero, trypact.ErrPending)
			g.call("try", `202 {"pending": true}`)
			for _, result := range []any{page{"p1"}, page{"p2"}, zero} {
				g.answers(result, trypact.ErrPending)
				g.call("try", pendingPage)
			}
			g.answers(zero, nil)
			g.call("try", paidPage)
			g.call("cancel", noResult)
			g.expectRuns("try nothing", "try unknown", "try unknown p1", "try unknown p1", "try unknown p1",
				"cancel done p1")
		}
		g.answers(page{}, nil)
		g.call("try", `200 {"ok": {"ID": ""}}`)
	})
}

func TestSlowExternalRunGetsTheAnswerThatTheRowHolds(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		g.overtakenBy(func() { g.answers(page{"p1"}, nil); g.call("try", paidPage, retried) },
			page{"p2"}, trypact.ErrPending)
		g.call("try", paidPage)
		g.expectRuns("try nothing", "try unknown")

		g.overtakenBy(func() { g.answers(page{"p1"}, trypact.ErrPending); g.call("try", pendingPage, retried) },
			page{}, nil)
		g.call("try", paidPage)
		g.expectRuns("try nothing", "try unknown")

		g.overtakenBy(func() { g.call("cancel", noResult) }, page{"p1"}, nil)
		g.call("try", `200 {"refused": "ALREADY_CANCELLED`)
		g.expectRuns("try nothing", "cancel unknown")
		expectMessage(g.t, errors.New(g.log.String()), "an effect that may not be undone")
	})
}

func TestExternalRefusalNeedsNoCancelOnlyIfNoOtherRunHasBegun(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		g.RefuseOn(sql.ErrNoRows, "GONE")
		g.answers(nil, sql.ErrNoRows)
		g.call("try", `200 {"refused": "GONE"}`)
		g.call("cancel", noResult)
		g.expectRuns("try nothing")

		g.overtakenBy(func() { g.answers(nil, errors.New("lost")); g.call("try", failed, retried) },
			nil, trypact.Refuse("NO"))
		g.call("try", `202 {"pending": true}`)
		g.call("try", `200 {"refused": "NO"}`, retried)
		g.answers(nil, nil)
		g.call("cancel", noResult)
		g.expectRuns("try nothing", "try unknown", "cancel unknown")

		g.call("try", `200 {"refused": "invalid payload`, `"payload": 5`)
		g.call("cancel", noResult, `"payload": 5`)
		g.expectRuns()
	})
}

func TestExternalContextEndsBeforeTheHandlerCanBeOvertaken(t *testing.T) {
	g := newGateway(newBank(t, trypact.PostgreSQL))
	const timeout = `"timeout_ms": 1000000`
	expectDeadline := func(isLimited bool, operation string, fields ...string) {
		t.Helper()
		sent := time.Now()
		g.handle = func(ctx context.Context, _ trypact.Effect, _ chargeCall) (any, error) {
			deadline, hasDeadline := ctx.Deadline()
			start := deadline.Add(-900 * time.Second)
			if hasDeadline != isLimited || hasDeadline && (start.Before(sent) || start.After(time.Now())) {
				t.Error(operation, fields, deadline)
			}
			return nil, nil
		}
		g.call(operation, noResult, append(fields, timeout)...)
	}
	expectDeadline(true, "try")
	expectDeadline(false, "cancel")
	g.expectRuns("try nothing", "cancel done")
	expectDeadline(false, "try", `"no_cancel": true`)
	g.expectRuns("try nothing")
	expectDeadline(true, "deliver")
	g.expectRuns("deliver nothing")
}

func TestExternalCancelRunsAfterARefusalThatFollowsTheDeadline(t *testing.T) {
	g := newGateway(newBank(t, trypact.PostgreSQL))
	g.handle = func(ctx context.Context, _ trypact.Effect, _ chargeCall) (any, error) {
		<-ctx.Done()
		return nil, trypact.Refuse("NO_ANSWER")
	}
	g.call("try", `500 {"error": "participant_error"`, `"timeout_ms": 1000`)
	g.answers(nil, nil)
	g.call("cancel", noResult)
	if !slices.Contains(g.runs, "cancel unknown") {
		t.Fatal(g.runs)
	}
}

func TestLateExternalTryDoesNotRun(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		const late = `"not_after": "2020-01-01T00:00:00.000000Z"`
		g.call("try", `500 {"error": "try_too_late"}`, late)
		g.answers(nil, trypact.ErrPending)
		g.call("try", "202")
		g.call("try", `500 {"error": "try_too_late"}`, late)
		g.expectRuns("try nothing")
		g.call("try", `500 {"error": "participant_error"`, `"timeout_ms": 100`, `"slow_commit": true`)
		g.expectRuns()

		slow := func(ctx context.Context, c trypact.Envelope, work trypact.Work[*sql.Tx]) error {
			time.Sleep(20 * time.Millisecond) // the fence is slower than the call's timeout
			return trypact.SQLTransactions(g.db, g.dialect)(ctx, c, work)
		}
		g = g.with(slow)
		g.call("try", `500 {"error": "participant_error"`, `"timeout_ms": 1`)
		g.expectRuns()
	})
}

// with returns a gateway on the same database with other transactions.
func (g *gateway) with(transactions trypact.LocalTransactions[*sql.Tx]) *gateway {
	p := must(trypact.NewParticipantWith(transactions, variable(g.t, "SECRET")))
	p.Logger, g.Participant = g.Logger, p
	return newGateway(g.bank)
}

func TestExternalStepNoticesEachLostCommit(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		isLost := false
		g = g.with(func(ctx context.Context, c trypact.Envelope, work trypact.Work[*sql.Tx]) error {
			var failure error
			_ = trypact.SQLTransactions(g.db, g.dialect)(ctx, c, func(tx *sql.Tx, conn trypact.Conn) error {
				if failure = work(tx, conn); isLost {
					return errors.New("lost")
				}
				return failure
			})
			return failure
		})
		isLost = true
		g.call("try", failed)
		g.expectRuns()
		for _, ending := range []error{nil, trypact.ErrPending} {
			isLost = false
			g.overtakenBy(func() { isLost = true }, page{"p1"}, ending)
			g.call("try", failed)
			g.expectRuns("try nothing")
		}
	})
}

func TestAllExternalRunsGetTheGeneratedValuesOfTheFirst(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		var seen []string
		g.handle = func(_ context.Context, _ trypact.Effect, c chargeCall) (any, error) {
			seen = append(seen, c.Payload.Reference)
			return nil, []error{errors.New("lost"), trypact.ErrPending, trypact.Refuse("NO"), trypact.ErrPending, nil}[len(seen)-1]
		}
		g.call("try", failed)
		g.call("try", "202", retried)
		g.call("try", `200 {"refused": "NO"}`, retried)
		g.call("cancel", "202")
		g.call("cancel", noResult, retried)
		if len(seen) != 5 || len(slices.Compact(seen)) != 1 {
			g.t.Fatal(seen)
		}
	})
}

func TestRetryOfAnExternalDeliverGetsTheGeneratedValuesOfTheFirstRun(t *testing.T) {
	onBothGateways(t, func(g *gateway) {
		var seen []string
		g.handle = func(_ context.Context, _ trypact.Effect, c chargeCall) (any, error) {
			seen = append(seen, c.Payload.Reference)
			return nil, []error{errors.New("lost"), nil}[len(seen)-1]
		}
		g.call("deliver", failed)
		g.call("deliver", noResult, retried)
		if seen[0] != seen[1] {
			g.t.Fatal(seen)
		}
	})
}

func TestExternalFailureIsLoggedWithoutSecrets(t *testing.T) {
	g := newGateway(newBank(t, trypact.PostgreSQL))
	g.answers(map[string]string{"token": "tok_1234567890"}, trypact.ErrPending)
	g.call("try", "202")
	g.answers(nil, errors.New("card 4242424242424242 and tok_1234567890 are blocked"))
	g.call("try", failed)
	expectMessage(t, errors.New(g.log.String()), "card *** and *** are blocked")
}

func TestExternalCallbackRunsAfterTheOutcomeIsStored(t *testing.T) {
	g := newGateway(newBank(t, trypact.PostgreSQL))
	var status string
	g.handle = func(_ context.Context, _ trypact.Effect, c chargeCall) (any, error) {
		c.AfterTransaction(func() {
			g.db.QueryRow("SELECT status FROM trypact_fence WHERE xid = $1", g.xid).Scan(&status)
		})
		return nil, nil
	}
	if g.call("try", noResult); status != "TRIED" {
		t.Fatal(status)
	}
}

func TestExternalStepUsesTheDatabaseOfItsBranch(t *testing.T) {
	b, other := newBank(t, trypact.PostgreSQL), open(t, trypact.MySQL)
	var tenants trypact.Databases[*sql.Tx]
	must(0, tenants.Set("acme", trypact.SQLTransactions(b.db, trypact.PostgreSQL)))
	must(0, tenants.Set("other", trypact.SQLTransactions(other, trypact.MySQL)))
	database := func(context.Context, trypact.Envelope) (string, error) { return "other", nil }
	b.Participant = must(trypact.NewParticipantOf(&tenants, database, variable(t, "SECRET")))
	g := newGateway(b)
	g.answers(page{"p1"}, trypact.ErrPending)
	g.call("try", `200 {"database": "other"}`)
	g.call("try", pendingPage, `"database": "other"`)
	g.call("cancel", noResult, `"database": "acme"`)
	g.call("cancel", "202", `"database": "other"`)
	g.expectRuns("try nothing", "cancel unknown p1")
}

func TestExternalOutcomeIsStoredAfterADisconnect(t *testing.T) {
	g := newGateway(newBank(t, trypact.PostgreSQL))
	request, disconnect := context.WithCancel(background)
	g.handle = func(ctx context.Context, _ trypact.Effect, _ chargeCall) (any, error) {
		disconnect()
		return page{"p1"}, ctx.Err()
	}
	body := g.body("bank.charge", "tcc", "try", "{}")
	g.ServeHTTP(httptest.NewRecorder(), signed(body, time.Now()).WithContext(request))
	g.call("try", paidPage)
	g.expectRuns("try nothing")
}

func TestOrdinaryTryKeepsItsProvisionalResult(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		b.returns(amount{7}, trypact.ErrPending)
		for range 2 {
			b.expect(b.debit("try"), `202 {"pending": true, "result": {"Cents": 7}}`)
		}
		b.expect(b.debit("cancel"), noResult)
		b.expectEffects("cancel7 try")
		b.xid += "+"
		b.returns(amount{}, trypact.ErrPending)
		b.expect(b.debit("try"), `202 {"pending": true}`)
	})
}

// reports makes a bank's client send to a server that passes on the body of each report.
func (b *bank) reports() <-chan string {
	bodies := make(chan string, 10)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body json.RawMessage
		json.NewDecoder(r.Body).Decode(&body)
		bodies <- string(body)
		respond(200, "application/json", `{"accepted": true}`)(w, r)
	}))
	b.t.Cleanup(server.Close)
	b.Client.URL = server.URL
	return bodies
}

func TestRepeatedCompletionReportsTheStoredAnswer(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		reports := b.reports()
		for result, expected := range map[any]string{
			amount{9007199254740993}: `{"ok":{"Cents":9007199254740993},"operation":"try"}`,
			nil:                      `{"ok":{"Cents":7},"operation":"try"}`,
			trypact.Refuse("NO"):     `{"refused":"NO","operation":"try"}`,
		} {
			b.xid += "+"
			key := trypact.Key{Xid: b.xid, BranchID: "b", Operation: "try"}
			b.returns(amount{7}, trypact.ErrPending)
			b.expect(b.debit("try"), "202")
			must(0, b.Complete(background, key, result, nil))
			expectError(b.t, b.Complete(background, key, "other", nil), trypact.ErrAlreadyCompleted)
			if len(reports) != 2 {
				b.t.Fatalf("%d reports; log: %s", len(reports), &b.log)
			}
			if first, second := <-reports, <-reports; first != expected || second != expected {
				b.t.Fatal(first, second)
			}
		}
	})
}

func TestCompletionAfterTheCleanupIsNotTooEarly(t *testing.T) {
	b := serveBank(t)
	complete := func() error {
		must(b.db.Exec("DELETE FROM trypact_fence WHERE xid = $1", b.xid))
		return b.Complete(background, trypact.Key{Xid: b.xid, BranchID: "debit", Operation: "try"}, nil, nil)
	}
	expectError(t, complete(), trypact.ErrCompletionTooEarly)
	must(b.Client.Execute(background, b.request()))
	expectError(t, complete(), trypact.ErrAlreadyCompleted)

	b.xid += "+"
	b.returns(nil, trypact.ErrPending)
	must(b.Client.Start(background, b.request()))
	// The row of this open branch stays, because the fence refuses the Cancel of a lost Try.
	confirm := trypact.Key{Xid: b.xid, BranchID: "debit", Operation: "confirm"}
	expectError(t, b.Complete(background, confirm, nil, nil), trypact.ErrCompletionTooEarly)
	must(b.Client.Cancel(background, b.xid, ""))
	must(b.Client.Attempt(background, b.xid)) // waits for the Cancel
	expectError(t, complete(), trypact.ErrCancelledBeforeCompletion)

	b.xid += "+" // A cancelled new xid has no branches, like a transaction after its retention.
	must(b.Client.Cancel(background, b.xid, ""))
	expectError(t, complete(), trypact.ErrCancelledBeforeCompletion)
}
