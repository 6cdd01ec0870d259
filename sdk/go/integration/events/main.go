// The recipes of docs/how-to/reliable-events.md, for tests/sdk/languages/test_events.py.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"slices"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

type change struct {
	Order   string `json:"order"`
	Status  string `json:"status"`
	Version int    `json:"version"`
}

func setStatus(ctx context.Context, tx *sql.Tx, call trypact.Call[change]) (any, error) {
	c := call.Payload
	update := "UPDATE orders SET status = $1, version = version + 1 WHERE id = $2 AND version = $3"
	result, err := tx.ExecContext(ctx, update, c.Status, c.Order, c.Version-1)
	if err != nil {
		return nil, err
	}
	rows, err := result.RowsAffected()
	if err == nil && rows == 0 {
		return nil, trypact.Refuse("STALE_VERSION")
	}
	return nil, err
}

func changeStatus(ctx context.Context, c change, receiver string) error {
	xid, err := client.Attempt(ctx, fmt.Sprintf("%s-%s-%d", c.Order, c.Status, c.Version))
	if err != nil {
		return err
	}
	branches := []trypact.Branch{
		{Action: "orders.set_status", Payload: c, Pivot: true},
		{Action: receiver, Payload: c, Kind: trypact.KindMessage},
	}
	_, err = client.Execute(ctx, trypact.Request{Xid: xid, Name: "status", Branches: branches})
	return err
}

func track(ctx context.Context, tx *sql.Tx, call trypact.Call[change]) error {
	c := call.Payload
	var last int
	query := "SELECT coalesce(max(version), 0) FROM history WHERE order_id = $1"
	if err := tx.QueryRowContext(ctx, query, c.Order).Scan(&last); err != nil {
		return err
	}
	if c.Version > last+1 {
		return trypact.RetryLater(5 * time.Second)
	}
	insert := "INSERT INTO history (order_id, status, version) VALUES ($1, $2, $3)"
	_, err := tx.ExecContext(ctx, insert, c.Order, c.Status, c.Version)
	return err
}

func publish(ctx context.Context, _ *sql.Tx, call trypact.Call[change]) error {
	c := call.Payload
	return broker.publish(ctx, fmt.Sprintf("orders:%s:%d", c.Order, c.Version), c)
}

func consume(ctx context.Context, messageID string, c change) verdict {
	branches := []trypact.Branch{{Action: "tracking.update", Payload: c, Kind: trypact.KindMessage}}
	request := trypact.Request{Xid: "tracking:" + messageID, Name: "track", Branches: branches}
	_, err := client.Execute(ctx, request)
	if err == nil {
		return acknowledge
	}
	log.Print(err)
	permanent := []string{"INVALID_ARGUMENT", "LIMIT_EXCEEDED", "XID_CONFLICT"}
	var refused *trypact.RequestRefusedError
	if errors.As(err, &refused) && slices.Contains(permanent, refused.Code) {
		return deadLetter
	}
	return requeue
}

type verdict string

const (
	acknowledge verdict = "acknowledge"
	requeue     verdict = "requeue"
	deadLetter  verdict = "dead_letter"
)

var (
	client = trypact.NewClient()
	broker = brokerClient{os.Getenv("BROKER_URL")}
)

type brokerClient struct{ url string }

func (b brokerClient) publish(ctx context.Context, id string, c change) error {
	target, body := b.url+"?id="+url.QueryEscape(id), bytes.NewReader(must(json.Marshal(c)))
	request := must(http.NewRequestWithContext(ctx, http.MethodPost, target, body))
	response, err := http.DefaultClient.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if response.StatusCode != http.StatusOK {
		return fmt.Errorf("the broker has answered %d", response.StatusCode)
	}
	return nil
}

func route(path string, handle func(*http.Request, change) string) {
	http.HandleFunc(path, func(w http.ResponseWriter, r *http.Request) {
		var c change
		must(0, json.NewDecoder(r.Body).Decode(&c))
		fmt.Fprint(w, handle(r, c))
	})
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	db.SetMaxOpenConns(8)
	secret := os.Getenv("TRYPACT_SIGNING_SECRET")
	orders := must(trypact.NewParticipant(db, trypact.PostgreSQL, secret))
	tracking := must(trypact.NewParticipant(db, trypact.PostgreSQL, secret))
	trypact.LocalPivot(orders, "orders.set_status", setStatus)
	trypact.Message(orders, "orders.publish", publish)
	trypact.Message(tracking, "tracking.update", track)
	http.Handle("/orders", orders)
	http.Handle("/tracking", tracking)
	route("/change", func(r *http.Request, c change) string {
		if err := changeStatus(r.Context(), c, r.URL.Query().Get("receiver")); err != nil {
			return err.Error()
		}
		return "changed"
	})
	route("/consume", func(r *http.Request, c change) string {
		ctx, cancel := context.WithTimeout(r.Context(), 2*time.Second)
		defer cancel()
		return string(consume(ctx, r.URL.Query().Get("id"), c))
	})
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT")))
	log.Print("listening on ", listener.Addr())
	log.Fatal(http.Serve(listener, nil))
}
