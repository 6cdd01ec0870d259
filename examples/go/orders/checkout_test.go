// These tests need a coordinator and a database; see docs/how-to/test-a-checkout.md.

package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"sync"
	"testing"
	"time"

	"gorm.io/gorm"
	"trypact.example/trypact"
)

type payment struct {
	Buyer string `json:"buyer"`
	Cents int64  `json:"cents"`
}

func addStandIns(participant *trypact.Participant[*gorm.DB]) {
	reserve := func(context.Context, *gorm.DB, trypact.Call[any]) (any, error) { return nil, nil }
	trypact.TCC(participant, "storage.reserve", reserve, nothing, nothing)

	hold := func(_ context.Context, _ *gorm.DB, call trypact.Call[payment]) (any, error) {
		if call.Payload.Cents > 5000 {
			return nil, trypact.Refuse("no_money")
		}
		return nil, nil
	}
	pay := func(_ context.Context, tx *gorm.DB, call trypact.Call[payment]) error {
		return tx.Create(&call.Payload).Error
	}
	trypact.TCC(participant, "account.pay", hold, pay, nothing)
}

func nothing[P any](context.Context, *gorm.DB, trypact.Call[P]) error { return nil }

// startService serves the order service and the stand-ins until the test ends.
func startService(t *testing.T) http.Handler {
	routes, participant, err := newService(os.Getenv("DATABASE_URL"))
	check(t, err)
	addStandIns(participant)
	server := httptest.NewServer(routes)
	t.Cleanup(server.Close)

	// The context ends before the cleanups run, so the instance deregisters before its server closes.
	var registration sync.WaitGroup
	registration.Go(func() {
		if err := participant.Register(t.Context(), server.URL+"/trypact"); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(registration.Wait)
	for start := time.Now(); !participant.IsRegistered(); time.Sleep(20 * time.Millisecond) {
		if time.Since(start) > 30*time.Second {
			t.Fatal("the service has not registered; is the coordinator running?")
		}
	}
	return routes
}

func TestCheckout(t *testing.T) {
	shop := shop{db: openDatabase(t), routes: startService(t)}

	t.Run("a duplicate request returns the same order", func(t *testing.T) {
		draft := shop.fillCart(t, 1000)

		first := shop.buy(t, "a", draft)
		duplicate := shop.buy(t, "a", draft)

		if duplicate != first {
			t.Errorf("got %+v, want %+v", duplicate, first)
		}
		shop.expectCents(t, "orders", draft.Buyer, 1000)
		shop.expectCents(t, "payments", draft.Buyer, 1000)
	})

	t.Run("a refused payment stores no order", func(t *testing.T) {
		draft := shop.fillCart(t, 6000)

		if got := shop.buy(t, "a", draft); got.Error != "no_money" {
			t.Errorf("got %+v, want no_money", got)
		}
		shop.expectCents(t, "orders", draft.Buyer)
	})

	t.Run("a second tab pays nothing", func(t *testing.T) {
		draft := shop.fillCart(t, 1000)
		shop.buy(t, "a", draft)

		if got := shop.buy(t, "b", draft); got.Error != "cart_changed" {
			t.Errorf("got %+v, want cart_changed", got)
		}
		shop.expectCents(t, "payments", draft.Buyer, 1000)
	})
}

type shop struct {
	db     *gorm.DB
	routes http.Handler
}

type response struct {
	ID    int64
	Error string
}

func openDatabase(t *testing.T) *gorm.DB {
	db, pool, err := newPool(os.Getenv("DATABASE_URL"), 1)
	check(t, err)
	t.Cleanup(func() { check(t, pool.Close()) })
	check(t, db.Exec("CREATE TABLE IF NOT EXISTS payments (buyer VARCHAR(64), cents INT)").Error)
	return db
}

// fillCart gives a new buyer a cart with this price, and returns the draft that a browser would send.
func (s shop) fillCart(t *testing.T, cents int64) Draft {
	buyer := rand.Text()
	check(t, s.db.Exec("INSERT INTO cart_lines VALUES (?, 'tea', 1, ?)", buyer, cents).Error)
	return Draft{Buyer: buyer, Lines: []Line{{Item: "tea", Count: 1, Cents: cents}}}
}

func (s shop) buy(t *testing.T, key string, draft Draft) (got response) {
	body, err := json.Marshal(draft)
	check(t, err)
	request := httptest.NewRequest("POST", "/orders", bytes.NewReader(body))
	request.Header.Set("Idempotency-Key", key)
	recorder := httptest.NewRecorder()
	s.routes.ServeHTTP(recorder, request)
	check(t, json.Unmarshal(recorder.Body.Bytes(), &got))
	return got
}

func (s shop) expectCents(t *testing.T, table, buyer string, want ...int64) {
	t.Helper()
	var got []int64
	check(t, s.db.Table(table).Where("buyer = ?", buyer).Pluck("cents", &got).Error)
	if !slices.Equal(got, want) {
		t.Errorf("%s has the amounts %v, want %v", table, got, want)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
