package integration

import (
	"context"
	"database/sql"
	"errors"
	"net"
	"net/http"
	"sync"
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
	_, err := trypact.NewClient().Run(ctx, trypact.Request{Name: order.Name, Timeout: order.Timeout},
		func(ctx context.Context, tx *trypact.Transaction) error { return tx.Try(ctx, order.Branches[0], nil) })
	return err
}

func execute(ctx context.Context, order trypact.Request) error {
	_, err := trypact.NewClient().Execute(ctx, order)
	return err
}

func expectOperations(t *testing.T, db *sql.DB, expected string) {
	t.Helper()
	const query = `SELECT concat_ws(' ', count(*) FILTER (WHERE effect = 'try'),
		count(*) FILTER (WHERE effect = 'confirm')) FROM effects WHERE xid = $1`
	var found string
	must(0, db.QueryRow(query, t.Name()).Scan(&found))
	expectValues(t, []string{found}, expected)
}

func TestOrdersSucceedWhileOtherWorkUsesASharedPool(t *testing.T) {
	db := openPool(t)
	serveShop(t, db)
	for range poolSize - 1 {
		defer must(db.Conn(background)).Close()
	}
	must(0, execute(background, ownOrder(t, "bank.debit")))
	must(0, tryInBlock(background, ownOrder(t, "bank.debit")))
	expectOperations(t, db, "2 2")
}

func TestTimeoutForAConnectionNamesTheRemedy(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	held := must(b.db.Conn(background))
	ctx, cancel := context.WithTimeout(background, 10*time.Millisecond)
	defer cancel()
	b.expect(b.debit("try").WithContext(ctx), `500 {"error": "database_unavailable"}`)
	expectMessage(t, errors.New(b.log.String()), "give the participant a pool of its own")
	must(0, held.Close())
	b.expect(b.debit("try"), ok)
}

// keepBusy occupies half of a pool until the test ends, with slow queries and with queries that wait
// for a locked table.
func keepBusy(t *testing.T, db *sql.DB) {
	locker := must(open(t, trypact.PostgreSQL).Begin())
	must(locker.Exec("LOCK TABLE locks"))
	const slow, blocked = "SELECT pg_sleep(0.2)", "SELECT * FROM locks"
	var visitors sync.WaitGroup
	for _, query := range []string{slow, slow, slow, blocked, blocked} {
		conn := must(db.Conn(background))
		visitors.Go(func() {
			defer conn.Close()
			for t.Context().Err() == nil {
				must(conn.ExecContext(background, query))
			}
		})
	}
	t.Cleanup(func() {
		must(0, locker.Rollback())
		visitors.Wait()
	})
}

func TestBusyServiceConfirmsAllOrders(t *testing.T) {
	if testing.Short() {
		t.Skip("runs in `make soak`")
	}
	db := openPool(t)
	serveShop(t, openPool(t))
	keepBusy(t, db)
	ctx, cancel := context.WithTimeout(background, 5*time.Minute)
	defer cancel()
	styles := []func(context.Context, trypact.Request) error{execute, tryInBlock}
	var orders sync.WaitGroup
	for number := range burst {
		orders.Go(func() {
			if holdsConnection := number < burst/2; holdsConnection {
				defer must(db.Begin()).Rollback()
			}
			if err := styles[number%len(styles)](ctx, ownOrder(t, "bank.debit")); err != nil {
				t.Error(err)
			}
		})
	}
	orders.Wait()
	expectOperations(t, db, "500 500")
}
