// The participant of tests/integration/languages/test_tenants.py.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"net"
	"net/http"
	"os"
	"sync"

	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

type debit = trypact.Call[struct{ Cents int64 }]

func write(ctx context.Context, tx *sql.Tx, call debit) error {
	_, err := tx.ExecContext(ctx, fmt.Sprintf("INSERT INTO effects VALUES ('%s', '%s', '%s', %d)",
		call.Xid, call.Operation, call.Database, call.Payload.Cents))
	return err
}

func try(ctx context.Context, tx *sql.Tx, call debit) (any, error) {
	return nil, write(ctx, tx, call)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	var databases trypact.Databases[*sql.Tx]
	var moved sync.Map
	database := func(_ context.Context, call trypact.Envelope) (string, error) {
		if name, isMoved := moved.Load(call.Metadata["tenant"]); isMoved {
			return name.(string), nil
		}
		return call.Metadata["tenant"], nil
	}
	bank := must(trypact.NewParticipantOf(&databases, database, os.Getenv("TRYPACT_SIGNING_SECRET")))
	trypact.TCC(bank, "bank.debit", try, write, write)
	http.Handle("/trypact", bank)
	http.HandleFunc("/add", func(w http.ResponseWriter, r *http.Request) {
		db := must(sql.Open("pgx", r.FormValue("url")))
		db.SetMaxOpenConns(2)
		err := databases.Set(r.FormValue("name"), trypact.SQLTransactions(db, trypact.PostgreSQL))
		fmt.Fprint(w, must("null", err))
	})
	http.HandleFunc("/move", func(w http.ResponseWriter, r *http.Request) {
		moved.Store(r.FormValue("tenant"), r.FormValue("name"))
		fmt.Fprint(w, "null")
	})
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT")))
	log.Print("listening on ", listener.Addr())
	log.Fatal(http.Serve(listener, nil))
}
