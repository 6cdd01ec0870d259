// The participant of test_values.py and test_shared_results.py in tests/integration/languages.
package main

import (
	"context"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"log"
	"net"
	"net/http"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

type values struct {
	Amount  json.Number `json:"amount"`
	ID      int64       `json:"id"`
	Rate    float64     `json:"rate"`
	Instant time.Time   `json:"instant"`
	Due     string      `json:"due"`
	UUID    string      `json:"uuid"`
	Tip     *int64      `json:"tip"`
}

func relay(ctx context.Context, _ *sql.Tx, call trypact.Call[values]) (any, error) {
	client := &trypact.Client{URL: os.Args[1]}
	branches := []trypact.Branch{{Action: "python.echo", Payload: call.Payload}}
	echoed, err := client.Execute(ctx, trypact.Request{Name: "relay", Branches: branches})
	if err != nil {
		return nil, err
	}
	var result values
	return &result, json.Unmarshal(echoed.Branches[0].Result, &result)
}

func store(ctx context.Context, tx *sql.Tx, call trypact.Call[values]) error {
	var v values
	if err := call.TryResult(&v); err != nil {
		return err
	}
	_, err := tx.ExecContext(ctx, "INSERT INTO seen VALUES ($1, $2, $3, $4, $5, $6, $7, $8)",
		call.Xid, v.Amount, v.ID, v.Rate, v.Instant, v.Due, v.UUID, v.Tip)
	return err
}

type booking struct {
	Amount json.Number `json:"amount"`
	ID     int64       `json:"id"`
	Text   string      `json:"text"`
}

func read(ctx context.Context, tx *sql.Tx, call trypact.Call[[]string]) error {
	for _, step := range call.Payload {
		var b booking
		err := call.ResultOf(step, &b)
		if call.Decision == "cancel" && errors.Is(err, trypact.ErrNoResult) {
			continue
		} else if err != nil {
			return err
		}
		_, err = tx.ExecContext(ctx, "INSERT INTO received VALUES ($1, $2, $3, $4, $5, $6)",
			call.Xid, call.Operation, step, b.Amount, b.ID, hex.EncodeToString([]byte(b.Text)))
		if err != nil {
			return err
		}
	}
	return nil
}

func tryRead(ctx context.Context, tx *sql.Tx, call trypact.Call[[]string]) (any, error) {
	return nil, read(ctx, tx, call)
}

func initiate(ctx context.Context, _ *sql.Tx, call trypact.Call[booking]) error {
	client, after := &trypact.Client{URL: os.Args[1]}, []string{"echo"}
	steps := []trypact.Branch{
		{Action: "python.echo", Kind: "saga", Payload: call.Payload, ShareResult: true},
		{Action: "library.read", Kind: "saga", Payload: after, After: after},
	}
	must(client.Execute(ctx, trypact.Request{Xid: "one-shot", Name: "trip", Branches: steps}))
	tx := must(client.Begin(ctx, trypact.Request{Xid: "interactive", Name: "trip"}))
	for _, step := range steps {
		if err := tx.Try(ctx, step, nil); err != nil {
			return err
		}
	}
	_, err := tx.Commit(ctx)
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	secret := os.Getenv("TRYPACT_SIGNING_SECRET")
	participant := must(trypact.NewParticipant(db, trypact.PostgreSQL, secret))
	trypact.TCC(participant, "library.store", relay, store, store)
	trypact.TCC(participant, "library.read", tryRead, read, read)
	trypact.Saga(participant, "library.read", tryRead, read)
	trypact.Message(participant, "library.read", read)
	trypact.Message(participant, "library.initiate", initiate)
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT")))
	log.Print("listening on ", listener.Addr())
	log.Fatal(http.Serve(listener, participant))
}
