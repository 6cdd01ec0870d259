package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"trypact.example/trypact"
)

// After this many failed refunds of a payment, an operator must repay it in another way.
const refundsMax = 2

// pay runs at the checkout, after each webhook, and at each poll.
func (s shop) pay(ctx context.Context, effect trypact.Effect, call orderCall) (Page, error) {
	payment, err := findOrCreate(ctx, effect, call)
	if err == nil && payment.Status == "open" && call.Payload.Card != "" {
		card := map[string]any{"card": call.Payload.Card}
		payment, err = post(ctx, payment.path()+"/charge", card, effect.Branch+"/charge")
	}
	if err != nil {
		return Page{}, err
	}
	switch payment.Status {
	case "paid":
		return payment.Page, nil
	case "declined":
		return Page{}, trypact.Refuse("card_declined")
	case "closed", "refunding", "refunded":
		return Page{}, trypact.Refuse("payment_closed")
	case "transferring", "processing":
		if err := s.client.Extend(ctx, call.Xid, 14*24*time.Hour); err != nil {
			return Page{}, err
		}
	}
	return payment.Page, trypact.ErrPending
}

func closeOrRefund(ctx context.Context, effect trypact.Effect, call orderCall) error {
	// Cancel creates a missing payment and closes it, so that a late Try cannot open it.
	payment, err := findOrCreate(ctx, effect, call)
	if err != nil {
		return err
	}
	switch payment.Status {
	case "open", "transferring":
		// If the buyer has just paid, this fails, and the retry refunds.
		_, err = post(ctx, payment.path()+"/close", nil, "")
		return err
	case "processing":
		return trypact.ErrPending
	}
	return refund(ctx, effect, payment)
}

// refund returns all money of a payment, and is pending until the provider has finished that.
func refund(ctx context.Context, effect trypact.Effect, payment Payment) (err error) {
	if payment.Status == "paid" {
		if payment.Refunds >= refundsMax {
			return trypact.Refuse("refunds_failed")
		}
		// Each refund needs a new key, because an old key would replay the failed refund.
		key := fmt.Sprintf("%s/refund/%d", effect.Branch, payment.Refunds)
		payment, err = post(ctx, payment.path()+"/refund", nil, key)
	}
	if payment.Status == "refunding" {
		return trypact.ErrPending
	}
	return err
}

// refundAgain refunds only a payment that has had a refund, so a forged event moves no money.
func refundAgain(ctx context.Context, effect trypact.Effect, call trypact.Call[string]) error {
	payment, err := get(ctx, Page{ID: call.Payload}.path())
	if errors.Is(err, errNotFound) {
		return nil
	}
	if err != nil || payment.Refunds == 0 {
		return err
	}
	return refund(ctx, effect, payment)
}

// findOrCreate returns the payment's current state. Only a first run can trust the response to the
// creation, which the provider replays for a duplicate.
func findOrCreate(ctx context.Context, effect trypact.Effect, call orderCall) (Payment, error) {
	var page Page
	if err := call.TryResult(&page); err != nil {
		return Payment{}, err
	}
	if page.ID == "" {
		body := map[string]any{"cents": call.Payload.Cents, "metadata": map[string]any{"xid": call.Xid}}
		created, err := post(ctx, "/payments", body, effect.Branch+"/create")
		if err != nil || effect.State == trypact.EffectNothing {
			return created, err
		}
		page = created.Page
	}
	return get(ctx, page.path())
}
