// These tests need the command trypact and a database; see docs/how-to/test-your-participant.md.

package main

import (
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"trypact.example/trypact"
	"trypact.example/trypact/trypacttest"
)

func TestPaidOrderPublishesItsEvent(t *testing.T) {
	s := startShop(t)
	s.request(t, "PUT", "/orders/1", `{"item": "tea"}`)

	s.payment.Store("paid")
	s.request(t, "POST", "/webhook", `{"metadata": {"xid": "`+s.xid+`"}}`)
	s.env.Advance(0)

	s.expect(t, "paid", "paid", Sale{s.xid, "tea"})
}

func TestUnpaidOrderExpires(t *testing.T) {
	s := startShop(t)
	s.request(t, "PUT", "/orders/1", `{"item": "tea"}`)

	s.env.Advance(29 * time.Minute)
	s.expect(t, "unpaid", "open")

	s.env.Advance(2 * time.Minute)
	s.expect(t, "expired", "closed")
}

// testShop has a new buyer, and a provider with one payment.
type testShop struct {
	env        *trypacttest.Environment
	db         *sql.DB
	routes     http.Handler
	events     *trypacttest.Calls[Sale]
	payment    atomic.Value // its status
	buyer, xid string
}

func startShop(t *testing.T) *testShop {
	url := os.Getenv("DATABASE_URL")
	db, err := sql.Open("pgx", url)
	check(t, err)
	t.Cleanup(func() { check(t, db.Close()) })
	s := &testShop{db: db, buyer: rand.Text()}
	s.xid, err = trypact.XidOf("order", s.buyer, "1")
	check(t, err)
	s.startProvider(t)

	routes, participant, err := newShop(db)
	check(t, err)
	s.routes = routes
	s.events = trypacttest.Subscriber(participant, Paid)
	s.env = trypacttest.Start(t, participant)
	s.env.Relay(url)
	return s
}

func (s *testShop) startProvider(t *testing.T) {
	s.payment.Store("open")
	page := Page{ID: "pay_1", URL: "/pay/1"}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasSuffix(r.URL.Path, "/close") {
			s.payment.Store("closed")
		}
		_ = json.NewEncoder(w).Encode(Payment{Page: page, Status: s.payment.Load().(string)})
	}))
	t.Cleanup(server.Close)
	providerURL = server.URL
}

func (s *testShop) request(t *testing.T, method, path, body string) {
	t.Helper()
	request := httptest.NewRequest(method, path, strings.NewReader(body))
	request.Header.Set("Buyer", s.buyer)
	response := httptest.NewRecorder()
	s.routes.ServeHTTP(response, request)
	if response.Code >= 300 {
		t.Fatalf("%s %s: %d %s", method, path, response.Code, response.Body)
	}
}

// expect compares the state of the order, the status of its payment, and its events.
func (s *testShop) expect(t *testing.T, order, payment string, events ...Sale) {
	t.Helper()
	var state string
	check(t, s.db.QueryRow("SELECT COALESCE(cause, state) FROM orders WHERE xid = $1", s.xid).Scan(&state))
	if state != order || s.payment.Load() != payment {
		t.Errorf("the order is %s and its payment %s, want %s and %s", state, s.payment.Load(), order, payment)
	}
	// The relay also delivers the events that earlier runs have left.
	got := slices.DeleteFunc(s.events.Of(trypact.OperationDeliver), func(sale Sale) bool { return sale.Xid != s.xid })
	if !slices.Equal(got, events) {
		t.Errorf("got the events %+v, want %+v", got, events)
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
