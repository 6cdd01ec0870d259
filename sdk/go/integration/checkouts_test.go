package integration

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"os"
	"path"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trypact.example/trypact"
	"trypact.example/trypact/trypacttest"
)

const (
	holdStock   = trypact.TCCAction[string, any]("stock.hold")
	holdSeat    = trypact.TCCAction[string, any]("seats.hold")
	useVoucher  = trypact.TCCAction[string, any]("voucher.pay")
	payByCard   = trypact.SagaAction[string, page]("cards.pay")
	remindBuyer = trypact.MessageAction[string]("mail.remind")
)

func expectEqual[T comparable](t *testing.T, got []T, want ...T) {
	t.Helper()
	if !slices.Equal(got, want) {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func expectStatus(t *testing.T, err error, want ...any) {
	t.Helper()
	status, reason := trypact.HTTPStatus(err)
	expectEqual(t, []any{status, reason}, want...)
}

func succeed(string) (any, error) { return nil, nil }

func TestHTTPStatusDistinguishesFinalRejectionsFromThoseToRetry(t *testing.T) {
	for code, want := range map[string][]any{
		"ALREADY_CONFIRMED":   {410, "done_earlier"},
		"CALL_NOT_JOINED":     {409, "cancelled"},
		"PARTICIPANT_MISSING": {409, "cancelled"},
		"NOT_DECIDED":         {503, "retry"},
		"OVERLOADED":          {503, "retry"},
	} {
		expectStatus(t, &trypact.RequestRefusedError{Code: code}, want...)
	}
}

func TestRunReportsNoCancelIfAnotherRunCommitsBeforeItsRollback(t *testing.T) {
	codes := map[string]string{"commit": "CALL_NOT_JOINED", "rollback": "ALREADY_CONFIRMED"}
	coordinator := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if code, ok := codes[path.Base(r.URL.Path)]; ok {
			w.Header().Set("Content-Type", "application/problem+json")
			w.WriteHeader(http.StatusConflict)
			fmt.Fprintf(w, `{"code": %q}`, code)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		fmt.Fprint(w, `{"xid": "17", "decision": "undecided"}`)
	}))
	defer coordinator.Close()
	client := &trypact.Client{URL: coordinator.URL}

	request := trypact.Request{Name: "order", Xid: "17", Requires: []string{"wallet"}}
	_, err := client.Run(t.Context(), request, func(context.Context, *trypact.Transaction) error {
		return nil
	})

	expectStatus(t, err, 410, "done_earlier")
}

func TestXidOfMatchesTheSharedVectors(t *testing.T) {
	var vectors struct {
		Valid, Invalid []struct {
			Parts []string
			Xid   string
		}
	}
	must(0, json.Unmarshal(must(os.ReadFile("../../../tests/sdk/languages/keys.json")), &vectors))
	for _, each := range vectors.Valid {
		expectEqual(t, []string{must(trypact.XidOf(each.Parts...))}, each.Xid)
	}
	for _, each := range vectors.Invalid {
		_, err := trypact.XidOf(each.Parts...)
		expectRefused(t, err, "INVALID_ARGUMENT")
	}
}

// The cases share a coordinator, and each has its own buyer.
func TestTestPackagePaysAndExpiresOrders(t *testing.T) {
	t.Setenv("TRYPACT_PARTICIPANT_LISTEN", "invalid")
	t.Setenv("TRYPACT_TOKEN_FILE", "missing")
	var paid sync.Map
	shop := must(trypact.NewParticipant(openPool(t), trypact.PostgreSQL, ""))
	holds := trypacttest.StandIn(shop, holdStock, succeed)
	reminders := trypacttest.StandIn(shop, remindBuyer, succeed)
	trypacttest.StandIn(shop, useVoucher, succeed)
	nothing := func(context.Context, *sql.Tx, trypact.Call[string]) error { return nil }
	trypact.TCC(shop, holdSeat, func(context.Context, *sql.Tx, trypact.Call[string]) (any, error) {
		return trypact.Reserved{ExpiresAt: time.Now().Add(time.Hour)}, nil
	}, nothing, nothing)
	// A stand-in for the kind saga must not replace the tcc handlers above.
	trypacttest.StandIn(shop, trypact.SagaAction[string, any](holdSeat), succeed)
	env := trypacttest.Start(t, shop)
	cards := must(trypact.NewParticipant(open(t, trypact.MySQL), trypact.MySQL, ""))
	// The stand-in replaces these handlers.
	trypact.Saga(cards, payByCard, func(context.Context, *sql.Tx, trypact.Call[string]) (page, error) {
		return page{}, trypact.Refuse("not_replaced")
	}, nil)
	payments := trypacttest.StandIn(cards, payByCard, func(buyer string) (page, error) {
		if _, isPaid := paid.Load(buyer); isPaid {
			return page{}, nil
		}
		return page{"/pay/" + buyer}, trypact.ErrPending
	})
	trypacttest.Add(env, cards)
	order := func(buyer string) (*trypact.Outcome, error) {
		reminder := remindBuyer.With(buyer)
		reminder.Delay = time.Hour
		return shop.Client.Start(background, trypact.Request{
			Name: "order", Key: []string{"order", buyer, "1"}, Timeout: 30 * time.Minute,
			Branches: []trypact.Branch{
				holdStock.With(buyer), useVoucher.With(buyer), payByCard.With(buyer).Follows(holdStock), reminder,
			},
		})
	}

	t.Run("a wake by the action confirms a paid order", func(t *testing.T) {
		buyer := rand.Text()
		pending := must(order(buyer))
		expectEqual(t, []page{must(payByCard.Provisional(pending))}, page{"/pay/" + buyer})

		paid.Store(buyer, true)
		must(0, payByCard.Wake(background, shop.Client, pending.Xid))
		env.Advance(0)

		// The zero value of the last run has not erased the page.
		expectEqual(t, []page{must(payByCard.Result(must(order(buyer))))}, page{"/pay/" + buyer})
		expectEqual(t, holds.Of(trypact.OperationConfirm), buyer)
		expectEqual(t, reminders.Of(trypact.OperationDeliver))
		env.Advance(time.Hour)
		expectEqual(t, reminders.Of(trypact.OperationDeliver), buyer)
	})

	t.Run("an unpaid order expires, and its key stays cancelled", func(t *testing.T) {
		buyer := rand.Text()
		must(order(buyer))

		env.Advance(20 * time.Minute)
		expectEqual(t, holds.Of(trypact.OperationCancel))
		env.Advance(11 * time.Minute)

		expectEqual(t, holds.Of(trypact.OperationCancel), buyer)
		expectEqual(t, payments.Of(trypact.OperationCancel), buyer)
		_, err := order(buyer)
		expectStatus(t, err, 409, "cancelled")
	})

	t.Run("a reservation limits an extension, and ages with its order", func(t *testing.T) {
		branches := []trypact.Branch{holdSeat.With("ada"), payByCard.With("ada")}
		xid := must(shop.Client.Start(background, trypact.Request{
			Name: "order", Timeout: 30 * time.Minute, Branches: branches,
		})).Xid

		env.Advance(20 * time.Minute)
		expectStatus(t, shop.Client.Extend(background, xid, 61*time.Minute), 409, "not_extendable")
		must(0, shop.Client.Extend(background, xid, 50*time.Minute))
		env.Advance(31 * time.Minute)

		expectStatus(t, shop.Client.Extend(background, xid, 24*time.Hour), 409, "cancelled")
	})
}

func saveNothing(context.Context, *sql.Tx, trypact.Call[string]) (int, error) { return 1, nil }

// orderWith sends a request whose pivot has no registered participant, so it can only be rejected.
func orderWith(save trypact.LocalPivotAction[string, int], tenant string) error {
	return execute(background, trypact.Request{Name: "order", Branches: []trypact.Branch{save.With(tenant)}})
}

func expectFailedCheck(t *testing.T, err error, cause string) {
	t.Helper()
	expectRefused(t, err, "PARTICIPANT_UNAVAILABLE")
	expectMessage(t, err, cause)
}

func TestPivotChecksTheFenceOfItsOwnDatabase(t *testing.T) {
	readOnly := must(sql.Open("pgx", variable(t, "POSTGRES_URL")+"?default_transaction_read_only=on"))
	defer readOnly.Close()
	var tenants trypact.Databases[*sql.Tx]
	must(0, tenants.Set("healthy", trypact.SQLTransactions(open(t, trypact.MySQL), trypact.MySQL)))
	must(0, tenants.Set("standby", trypact.SQLTransactions(readOnly, trypact.PostgreSQL)))
	database := func(_ context.Context, call trypact.Call[string]) (string, error) { return call.Payload, nil }
	save := trypact.LocalPivot(must(trypact.NewParticipantOf(&tenants, database, "")), "absent.save", saveNothing)

	expectFailedCheck(t, orderWith(save, "standby"), "the request was not sent")
	for _, tenant := range []string{"healthy", "unknown"} {
		expectRefused(t, orderWith(save, tenant), "UNKNOWN_PARTICIPANT")
	}
}

func TestPivotSharesACheckAndAbandonsOneThatHangs(t *testing.T) {
	var checks atomic.Int32
	transactions := trypact.SQLTransactions(openPool(t), trypact.PostgreSQL)
	hanging := func(ctx context.Context, call trypact.Envelope, work trypact.Work[*sql.Tx]) error {
		if checks.Add(1) == 1 {
			<-t.Context().Done() // a driver that ignores its context
		}
		return transactions(ctx, call, work)
	}
	save := trypact.LocalPivot(must(trypact.NewParticipantWith(hanging, "")), "absent.save", saveNothing)

	var orders sync.WaitGroup
	for range 20 {
		orders.Go(func() { expectFailedCheck(t, orderWith(save, ""), "within 5s") })
	}
	orders.Wait()

	expectEqual(t, []int32{checks.Load()}, 1)
	expectRefused(t, orderWith(save, ""), "UNKNOWN_PARTICIPANT")
}

func TestWithCheckAppliesOnlyToALocalPivot(t *testing.T) {
	defer func() { expectMessage(t, fmt.Errorf("%v", recover()), "applies only to LocalPivot") }()
	trypact.Saga(newShop(t, nil, "north.sell"), "north.save", saveNothing, nil, trypact.WithCheck("SELECT 1"))
}
