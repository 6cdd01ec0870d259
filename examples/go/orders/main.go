// The service `order` turns a cart into a paid order, with GORM on PostgreSQL or MySQL.
// Its tables and the two other services are in examples/checkout.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"log"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"gorm.io/gorm"
	"trypact.example/trypact"
)

// newParticipant returns a participant with its own pool, whose handlers get a GORM session.
func newParticipant(dsn string) (*trypact.Participant[*gorm.DB], error) {
	orm, db, err := newPool(dsn, 10)
	if err != nil {
		return nil, err
	}
	dialect := trypact.MySQL
	if orm.Name() == "postgres" {
		dialect = trypact.PostgreSQL
	}
	transactions := func(ctx context.Context, call trypact.Envelope, work trypact.Work[*gorm.DB]) error {
		return trypact.SQLTransactions(db, dialect)(ctx, call, func(tx *sql.Tx, conn trypact.Conn) error {
			session := orm.WithContext(ctx) // a copy, so the next line does not change orm
			session.Statement.ConnPool = tx
			return work(session, conn)
		})
	}
	return trypact.NewParticipantWith(transactions, "")
}

// newService returns the routes, and the participant that the caller must register.
func newService(dsn string) (http.Handler, *trypact.Participant[*gorm.DB], error) {
	participant, err := newParticipant(dsn)
	if err != nil {
		return nil, nil, err
	}
	trypact.LocalPivot(participant, "order.save",
		func(_ context.Context, tx *gorm.DB, call trypact.Call[Sale]) (any, error) {
			return saveOrder(tx, call.Xid, call.Payload)
		})
	_, checks, err := newPool(dsn, 1)
	if err != nil {
		return nil, nil, err
	}
	routes := http.NewServeMux()
	routes.Handle("/trypact", participant)
	routes.Handle("POST /orders", checkout(trypact.NewClient(), checks))
	return routes, participant, nil
}

func run() error {
	routes, participant, err := newService(os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	address := "127.0.0.1:" + cmp.Or(os.Getenv("PORT"), "8081")
	listener, err := net.Listen("tcp", address)
	if err != nil {
		return err
	}
	log.Printf("order is listening on %s", address)
	server := &http.Server{Handler: routes, ReadTimeout: 30 * time.Second}
	go func() {
		log.Print(server.Serve(listener))
		stop()
	}()

	// Register returns when ctx has ended, and the instance has deregistered.
	if err := participant.Register(ctx, "http://"+address+"/trypact"); err != nil {
		return err
	}
	return server.Shutdown(context.Background())
}

func main() {
	if err := run(); err != nil {
		log.Fatal(err)
	}
}
