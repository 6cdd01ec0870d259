package main

import (
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"log"
	"net/http"

	"trypact.example/trypact"
)

const bodyBytesMax = 32 << 10

// placeOrder reserves the goods, takes the payment and stores the order, or does none of these.
// It reads no table, so that a duplicate request has the same branches after the cart is gone.
func placeOrder(ctx context.Context, client *trypact.Client, db *sql.DB, key string, draft Draft) (int64, error) {
	// A missing key stays empty, so that Attempt rejects it. With the prefix, all later orders of
	// the buyer would be duplicates of the first.
	if key != "" {
		key = "order-" + draft.Buyer + "-" + key
	}
	xid, err := client.Attempt(ctx, key)
	if err != nil {
		return 0, err
	}
	if err := checkWritable(db); err != nil {
		return 0, err
	}
	sale := newSale(draft)
	branches := []trypact.Branch{
		{Action: "storage.reserve", Payload: map[string]any{"lines": sale.Lines}},
		{Action: "account.pay", Payload: map[string]any{"buyer": sale.Buyer, "cents": sale.Cents}},
		{Action: "order.save", Payload: sale, Pivot: true},
	}
	confirmed, err := client.Execute(ctx, trypact.Request{Xid: xid, Name: "order", Branches: branches})
	if err != nil {
		return 0, err
	}
	var id int64
	err = confirmed.Result("save", &id)
	return id, err
}

// failureOf returns the HTTP status and the reason for an error of placeOrder.
func failureOf(err error) (int, string) {
	var cancelled *trypact.TransactionCancelledError
	if errors.As(err, &cancelled) {
		if cancelled.Code == "BRANCH_REFUSED" {
			return http.StatusConflict, cancelled.Reason
		}
		log.Print(err) // A technical reason is not for the buyer.
		return http.StatusConflict, "cancelled"
	}
	var refused *trypact.RequestRefusedError
	if errors.As(err, &refused) {
		switch refused.Code {
		case "XID_CONFLICT":
			return http.StatusUnprocessableEntity, "key_reused"
		case "INVALID_ARGUMENT", "LIMIT_EXCEEDED":
			return http.StatusBadRequest, "invalid_request"
		}
	}
	log.Print(err)
	return http.StatusServiceUnavailable, "retry" // The order may be placed.
}

func checkout(client *trypact.Client, db *sql.DB) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		key := r.Header.Get("Idempotency-Key")
		var draft Draft
		err := json.NewDecoder(http.MaxBytesReader(w, r.Body, bodyBytesMax)).Decode(&draft)
		if err != nil || len(draft.Lines) == 0 {
			respond(w, http.StatusBadRequest, map[string]any{"error": "invalid_request"})
			return
		}
		id, err := placeOrder(r.Context(), client, db, key, draft)
		if err != nil {
			status, reason := failureOf(err)
			respond(w, status, map[string]any{"error": reason})
			return
		}
		respond(w, http.StatusOK, map[string]any{"id": id})
	}
}

func respond(w http.ResponseWriter, status int, body any) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	if err := json.NewEncoder(w).Encode(body); err != nil {
		log.Print(err)
	}
}
