package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"net/http"
	"strconv"
	"time"

	"trypact.example/trypact"
)

const (
	priceCents   = 1200
	bodyBytesMax = 1 << 10
)

var (
	errInvalid     = errors.New("the request is invalid")
	errAlreadyPaid = errors.New("the order is already paid")
)

// ownXid names an order of this buyer only. A real shop takes the buyer from the session.
func ownXid(r *http.Request) (string, error) {
	buyer, buyerErr := strconv.Atoi(r.Header.Get("Buyer"))
	number, numberErr := strconv.Atoi(r.PathValue("number"))
	if buyerErr != nil || numberErr != nil {
		return "", errInvalid
	}
	return fmt.Sprintf("order-%d-%d", buyer, number), nil
}

func place(r *http.Request) (any, error) {
	var cart struct{ Item string }
	xid, err := ownXid(r)
	if err != nil || json.NewDecoder(r.Body).Decode(&cart) != nil {
		return nil, errInvalid
	}
	order := Order{Item: cart.Item, Cents: priceCents}
	const saga, retryFor = trypact.KindSaga, 10 * time.Second
	branches := []trypact.Branch{
		{Action: "shop.hold", Payload: order, RetryFor: retryFor},
		{Action: "shop.place", Payload: order, After: []string{"hold"}, RetryFor: retryFor},
		{Action: "shop.open", Kind: saga, Payload: order, After: []string{"place"}, RetryFor: retryFor},
		{Action: "shop.paid", Kind: saga, Payload: order, After: []string{"open"}},
	}
	request := trypact.Request{Xid: xid, Name: "order", Branches: branches, Timeout: 30 * time.Minute}
	outcome, err := client.Start(r.Context(), request)
	if err != nil {
		return nil, err
	}
	if outcome.Decision == trypact.DecisionConfirm {
		return map[string]any{"paid": true}, nil
	}
	var page string
	err = outcome.Result("open", &page)
	return map[string]any{"pay_at": page}, err
}

func withdraw(r *http.Request) (any, error) {
	xid, err := ownXid(r)
	if err != nil {
		return nil, err
	}
	_, err = client.Cancel(r.Context(), xid, "withdrawn")
	var refused *trypact.RequestRefusedError
	if errors.As(err, &refused) && refused.Code == "ALREADY_CONFIRMED" {
		return nil, errAlreadyPaid
	}
	return nil, err
}

func webhook(r *http.Request) (any, error) {
	key := trypact.Key{Xid: r.PathValue("xid"), BranchID: "paid", Operation: trypact.OperationTry}
	// Anyone can call this route, so only the provider's own answer counts.
	payment, err := callProvider(r.Context(), http.MethodGet, key.Xid, nil)
	switch payment.Status {
	case "paid":
		err = shop.Complete(r.Context(), key, nil, nil)
	case "declined":
		err = shop.Complete(r.Context(), key, trypact.Refuse("card_declined"), nil)
	}
	if errors.Is(err, trypact.ErrAlreadyCompleted) || errors.Is(err, trypact.ErrCancelledBeforeCompletion) {
		return nil, nil // It is a duplicate, or the Cancel of `open` refunds the payment.
	}
	return nil, err // After ErrCompletionTooEarly, the status 503 makes the provider retry.
}

// failureOf returns the HTTP status and the reason for the error of a route.
func failureOf(err error) (int, string) {
	var cancelled *trypact.TransactionCancelledError
	var refused *trypact.RequestRefusedError
	switch {
	case errors.Is(err, errInvalid):
		return http.StatusBadRequest, "invalid_request"
	case errors.Is(err, errAlreadyPaid):
		return http.StatusConflict, "already_paid"
	case errors.As(err, &cancelled) && cancelled.Code == "BRANCH_REFUSED":
		return http.StatusConflict, cancelled.Reason
	case errors.As(err, &cancelled):
		return http.StatusConflict, "cancelled"
	case errors.As(err, &refused) && refused.Code == "XID_CONFLICT":
		return http.StatusUnprocessableEntity, "number_reused"
	}
	log.Print(err)
	return http.StatusServiceUnavailable, "retry"
}

// route responds with the result of a function as JSON.
func route(serve func(*http.Request) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		r.Body = http.MaxBytesReader(w, r.Body, bodyBytesMax)
		status := http.StatusOK
		body, err := serve(r)
		if err != nil {
			var reason string
			status, reason = failureOf(err)
			body = map[string]string{"detail": reason}
		}
		if body == nil {
			w.WriteHeader(http.StatusNoContent)
			return
		}
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(status)
		if err := json.NewEncoder(w).Encode(body); err != nil {
			log.Print(err)
		}
	}
}
