package integration

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trypact.example/trypact"
)

const (
	poolSize = 10 // as in the README
	burst    = 500
)

func openPool(t *testing.T) *sql.DB {
	db := open(t, trypact.PostgreSQL)
	db.SetMaxOpenConns(poolSize)
	db.SetMaxIdleConns(poolSize)
	return db
}

// newShop returns a participant whose action adds its operations to `effects`.
func newShop(t *testing.T, db *sql.DB, action string) *trypact.Participant[*sql.Tx] {
	shop := must(trypact.NewParticipant(db, trypact.PostgreSQL, variable(t, "SECRET")))
	write := func(ctx context.Context, tx *sql.Tx, c trypact.Call[string]) error {
		_, err := tx.ExecContext(ctx, "INSERT INTO effects VALUES ($1, $2)", c.Payload, c.Operation)
		return err
	}
	try := func(ctx context.Context, tx *sql.Tx, c trypact.Call[string]) (any, error) {
		return nil, write(ctx, tx, c)
	}
	trypact.TCC(shop, action, try, write, write)
	return shop
}

// serveShop serves bank.debit at the address with which it is registered.
func serveShop(t *testing.T, db *sql.DB) {
	server := &http.Server{Handler: newShop(t, db, "bank.debit")}
	go server.Serve(must(net.Listen("tcp", variable(t, "BANK_ADDRESS"))))
	t.Cleanup(func() { server.Close() })
}

func ownOrder(t *testing.T, action string) trypact.Request {
	branches := []trypact.Branch{{Action: action, Payload: t.Name()}}
	return trypact.Request{Name: "order", Timeout: 5 * time.Minute, Branches: branches}
}

func tryInBlock(ctx context.Context, order trypact.Request) error {
	_, err := trypact.NewClient().Run(ctx, trypact.Request{Name: order.Name},
		func(ctx context.Context, tx *trypact.Interactive) error { return tx.Try(ctx, order.Branches[0], nil) })
	return err
}

func execute(ctx context.Context, order trypact.Request) error {
	_, err := trypact.NewClient().Execute(ctx, order)
	return err
}

// expectAll places orders at once, and expects the same error from each.
func expectAll(t *testing.T, orders int, expected error, place func(context.Context) error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(background, 2*time.Minute)
	defer cancel()
	var running sync.WaitGroup
	var others atomic.Int32
	for range orders {
		running.Go(func() {
			if err := place(ctx); !errors.Is(err, expected) && others.Add(1) == 1 {
				t.Errorf("error %v, expected %v", err, expected)
			}
		})
	}
	running.Wait()
	if others.Load() > 0 {
		t.Fatalf("%d of %d orders have another outcome", others.Load(), orders)
	}
}

func expectOperations(t *testing.T, db *sql.DB, expected string) {
	t.Helper()
	const query = `SELECT concat_ws(' ', count(*) FILTER (WHERE effect = 'try'),
		count(*) FILTER (WHERE effect = 'confirm')) FROM effects WHERE xid = $1`
	var found string
	must(0, db.QueryRow(query, t.Name()).Scan(&found))
	expectValues(t, []string{found}, expected)
}

func TestOrdersThatHoldAConnectionOfTheirParticipantAreRejected(t *testing.T) {
	holders := map[string]func(*sql.DB) (release func() error){
		"tx":   func(db *sql.DB) func() error { return must(db.Begin()).Rollback },
		"conn": func(db *sql.DB) func() error { return must(db.Conn(background)).Close },
		"rows": func(db *sql.DB) func() error { return must(db.Query("SELECT 1")).Close },
	}
	// Each case takes two seconds of waiting, so the cases run side by side.
	var cases sync.WaitGroup
	defer cases.Wait()
	for name, hold := range holders {
		for _, orders := range []int{1, burst} {
			action := fmt.Sprintf("shop.%s_%d", name, orders)
			cases.Go(func() {
				t.Run(action, func(t *testing.T) {
					db := openPool(t)
					newShop(t, db, action)
					expectAll(t, orders, trypact.ErrSharedPool, func(ctx context.Context) error {
						defer hold(db)()
						return execute(ctx, ownOrder(t, action))
					})
				})
			})
		}
	}
}

func TestBlockThatHoldsAConnectionIsRejectedAtItsTryOrItsCommit(t *testing.T) {
	db := openPool(t)
	serveShop(t, db)
	order := ownOrder(t, "bank.debit")
	// This order holds no connection, which is no evidence for the other places in the code.
	must(0, tryInBlock(background, order))
	local := must(db.Begin())
	err := tryInBlock(background, order)
	expectError(t, err, trypact.ErrSharedPool)
	expectMessage(t, err, "give the participant a pool of its own")
	must(0, local.Rollback())
	expectOperations(t, db, "1 1")

	_, err = trypact.NewClient().Run(background, trypact.Request{Xid: t.Name(), Name: "order"},
		func(ctx context.Context, tx *trypact.Interactive) error {
			must(0, tx.Try(ctx, order.Branches[0], nil))
			local = must(db.Begin())
			return nil
		})
	must(0, local.Rollback())
	expectError(t, err, trypact.ErrSharedPool)
	if found := must(trypact.NewClient().Get(background, t.Name())); found.Decision != trypact.DecisionCancel {
		t.Fatal(found)
	}
}

func TestParallelTriesThatShareOneConnectionAreRejected(t *testing.T) {
	db := openPool(t)
	newShop(t, db, "shop.parallel")
	local := must(db.Begin())
	defer func() { must(0, local.Rollback()) }()
	_, err := trypact.NewClient().Run(background, trypact.Request{Name: "order"},
		func(ctx context.Context, tx *trypact.Interactive) error {
			results := make(chan error)
			for _, id := range []string{"tea", "milk"} {
				go func() { results <- tx.Try(ctx, trypact.Branch{ID: id, Action: "shop.parallel"}, nil) }()
			}
			expectError(t, <-results, trypact.ErrSharedPool)
			return <-results
		})
	expectError(t, err, trypact.ErrSharedPool)
}

func TestOrdersThatHoldAConnectionSucceedWhenTheParticipantHasItsOwnPool(t *testing.T) {
	db := openPool(t)
	serveShop(t, openPool(t))
	expectAll(t, burst, nil, func(ctx context.Context) error {
		defer must(db.Begin()).Rollback()
		return execute(ctx, ownOrder(t, "bank.debit"))
	})
	expectOperations(t, db, "500 500")
}

func TestOrdersThatHoldNoConnectionSucceedOnABusySharedPool(t *testing.T) {
	db := openPool(t)
	serveShop(t, db)
	// Other work of the application, with which the pool is never idle.
	defer must(db.Conn(background)).Close()
	var ready sync.WaitGroup
	ready.Add(5 * poolSize)
	expectAll(t, 5*poolSize, nil, func(ctx context.Context) error {
		must(db.Exec("SELECT 1"))
		ready.Done()
		ready.Wait()
		return execute(ctx, ownOrder(t, "bank.debit"))
	})
	expectOperations(t, db, "50 50")
}

func TestOwnActionIsRejectedInAHandlerAndWithAnUnknownPool(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	b.then = func(ctx context.Context, _ *sql.Tx, _ call) (any, error) {
		return nil, trypact.Refuse(execute(ctx, b.request()).Error())
	}
	b.expect(b.debit("try"), `200 {"refused": "`+trypact.ErrSharedPool.Error()+": a handler waits")

	shop := must(trypact.NewParticipantWith(trypact.SQLTransactions(b.db, b.dialect), ""))
	trypact.Saga[*sql.Tx, string](shop, "shop.unknown", nil, nil)
	expectMessage(t, execute(background, ownOrder(t, "shop.unknown")), "set ConnectionsInUse")
}
