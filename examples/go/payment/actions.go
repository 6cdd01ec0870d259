package main

import (
	"context"
	"database/sql"
	"errors"
	"net/http"
	"time"

	"trypact.example/trypact"
)

// Order is the payload of all four actions.
type Order struct {
	Item  string `json:"item"`
	Cents int64  `json:"cents"`
}

type orderCall = trypact.Call[Order]

func addActions() {
	trypact.TCC(shop, "shop.hold", hold, sell, release)
	trypact.TCC(shop, "shop.place", insertOrder, setState("paid"), setState("cancelled"))
	trypact.Saga(shop, "shop.open", openPage, closeOrRefund)
	trypact.Saga(shop, "shop.paid", awaitPayment, nothing)
}

func hold(ctx context.Context, tx *sql.Tx, call orderCall) (any, error) {
	var free int
	err := tx.QueryRowContext(ctx, `UPDATE stock SET free = free - 1, held = held + 1
		WHERE item = $1 AND free > 0 RETURNING free`, call.Payload.Item).Scan(&free)
	if errors.Is(err, sql.ErrNoRows) {
		return nil, trypact.Refuse("sold_out")
	}
	return nil, err
}

func sell(ctx context.Context, tx *sql.Tx, call orderCall) error {
	_, err := tx.ExecContext(ctx, `UPDATE stock SET held = held - 1 WHERE item = $1`, call.Payload.Item)
	return err
}

func release(ctx context.Context, tx *sql.Tx, call orderCall) error {
	_, err := tx.ExecContext(ctx, `UPDATE stock SET free = free + 1, held = held - 1
		WHERE item = $1`, call.Payload.Item)
	return err
}

func insertOrder(ctx context.Context, tx *sql.Tx, call orderCall) (any, error) {
	_, err := tx.ExecContext(ctx, `INSERT INTO orders VALUES ($1, $2, 'unpaid')`, call.Xid, call.Payload.Item)
	return nil, err
}

func setState(state string) func(context.Context, *sql.Tx, orderCall) error {
	return func(ctx context.Context, tx *sql.Tx, call orderCall) error {
		_, err := tx.ExecContext(ctx, `UPDATE orders SET state = $1 WHERE xid = $2`, state, call.Xid)
		return err
	}
}

func openPage(ctx context.Context, _ *sql.Tx, call orderCall) (any, error) {
	payment, err := callProvider(ctx, http.MethodPut, call.Xid, map[string]any{"cents": call.Payload.Cents})
	return payment.URL, err
}

func closeOrRefund(ctx context.Context, _ *sql.Tx, call orderCall) error {
	payment, err := callProvider(ctx, http.MethodDelete, call.Xid, nil)
	if payment.Status == "refunding" {
		return trypact.RetryLater(2 * time.Second)
	}
	return err
}

func awaitPayment(context.Context, *sql.Tx, orderCall) (any, error) {
	return nil, trypact.ErrPending
}

func nothing(context.Context, *sql.Tx, orderCall) error { return nil }
