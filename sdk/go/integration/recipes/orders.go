package main

// A local pivot and its mistakes, for tests/sdk/languages/test_existing_code.py.

import (
	"context"
	"database/sql"
	"errors"
	"net/http"

	"trypact.example/trypact"
)

type draft struct{ Buyer, Coupon string }

type querier interface {
	QueryRow(string, ...any) *sql.Row
}

func saveOrder(db querier, d draft) (id int64, err error) {
	var cents int64
	err = db.QueryRow("DELETE FROM carts WHERE buyer = $1 RETURNING cents", d.Buyer).Scan(&cents)
	if err == nil {
		err = db.QueryRow("DELETE FROM coupons WHERE code = $1 RETURNING code", d.Coupon).Scan(new(string))
	}
	if err == nil {
		err = db.QueryRow("INSERT INTO orders (cents) VALUES ($1) RETURNING id", cents).Scan(&id)
	}
	return id, err
}

func serveOrders(db *sql.DB, dialect trypact.Dialect) {
	order := must(trypact.NewParticipant(db, dialect, secret))
	order.RefuseOn(sql.ErrNoRows, "gone")
	for action, save := range map[string]func(*sql.Tx, draft) (int64, error){
		"order.save":    func(tx *sql.Tx, d draft) (int64, error) { return saveOrder(tx, d) },
		"order.on_pool": func(_ *sql.Tx, d draft) (int64, error) { return saveOrder(db, d) },
		// Reads the cart and the revenue without a lock.
		"order.unlocked": func(tx *sql.Tx, d draft) (total int64, err error) {
			const read = "SELECT cents + total FROM carts, revenue WHERE buyer = $1"
			if err = tx.QueryRow(read, d.Buyer).Scan(&total); err != nil {
				return 0, err
			}
			_, deleteErr := tx.Exec("DELETE FROM carts WHERE buyer = $1", d.Buyer)
			_, err = tx.Exec("UPDATE revenue SET total = $1", total)
			return total, errors.Join(deleteErr, err)
		},
	} {
		trypact.LocalPivot(order, action, func(_ context.Context, tx *sql.Tx, call trypact.Call[draft]) (any, error) {
			return save(tx, call.Payload)
		})
	}
	try := func(_ context.Context, tx *sql.Tx, call trypact.Call[draft]) (any, error) {
		return saveOrder(tx, call.Payload)
	}
	trypact.Saga(order, "order.step", try, func(context.Context, *sql.Tx, trypact.Call[draft]) error { return nil })
	http.Handle("/saved-orders", order)
}
