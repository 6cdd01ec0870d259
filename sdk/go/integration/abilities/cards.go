package main

// The recipe of docs/how-to/payment-providers.md, for tests/sdk/languages/test_provider.py.

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"os"
	"time"

	"trypact.example/trypact"
)

type bill struct {
	Cents int64 `json:"cents"`
}

func prepare(_ context.Context, _ *sql.Tx, call trypact.Call[any]) (any, error) {
	return call.Xid + " " + call.BranchID, nil
}

func refund(_ context.Context, _ *sql.Tx, call trypact.Call[any]) error {
	var key string
	if err := call.TryResult(&key); err != nil {
		return err
	}
	return provider.refund(key)
}

func charge(_ context.Context, _ *sql.Tx, call trypact.Call[bill]) (any, error) {
	if call.Payload.Cents <= 0 {
		return nil, trypact.Refuse("INVALID_AMOUNT")
	}
	var key string
	if err := call.ResultOf("prepare", &key); err != nil {
		return nil, err
	}
	err := provider.charge(key, call.Payload.Cents)
	if errors.Is(err, errDeclined) {
		return nil, trypact.Refuse("CARD_DECLINED")
	}
	return nil, err
}

func addActions(cards *trypact.Participant[*sql.Tx]) {
	nothing := func(context.Context, *sql.Tx, trypact.Call[bill]) error { return nil }
	trypact.Saga(cards, "cards.prepare", prepare, refund)
	trypact.Saga(cards, "cards.charge", charge, nothing)
}

func placeOrder(ctx context.Context, xid string, total bill) error {
	steps := []trypact.Branch{
		{Action: "cards.prepare", Kind: trypact.KindSaga, ShareResult: true},
		{Action: "cards.charge", Kind: trypact.KindSaga, Payload: total, After: []string{"prepare"}},
	}
	_, err := client.Execute(ctx, trypact.Request{Xid: xid, Name: "order", Branches: steps})
	return err
}

// serveCards adds the recipe, and the actions that only its test needs.
func serveCards(cards *trypact.Participant[*sql.Tx]) {
	addActions(cards)
	serve(cards, "cards.order", func(_ *sql.Tx, call trypact.Call[bill]) (any, error) {
		return nil, placeOrder(context.Background(), "library-client", call.Payload)
	})
	serve(cards, "cards.one_step", func(_ *sql.Tx, call trypact.Call[bill]) (any, error) {
		if call.Operation == trypact.OperationCancel {
			return nil, provider.refund(call.Xid)
		}
		return nil, provider.charge(call.Xid, call.Payload.Cents)
	})
}

var (
	provider    = providerClient{os.Getenv("PROVIDER_URL"), &http.Client{Timeout: 4 * time.Second}}
	errDeclined = errors.New("the provider has declined")
)

type providerClient struct {
	url  string
	http *http.Client
}

func (p providerClient) charge(key string, cents int64) error {
	return p.post(fmt.Sprint("/charge/", cents), key)
}

func (p providerClient) refund(key string) error {
	return p.post("/refund", key)
}

func (p providerClient) post(path, key string) error {
	request, err := http.NewRequest(http.MethodPost, p.url+path, nil)
	if err != nil {
		return err
	}
	request.Header.Set("Payment-Key", key)
	response, err := p.http.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	switch response.StatusCode {
	case http.StatusOK:
		return nil
	case http.StatusPaymentRequired:
		return errDeclined
	}
	return fmt.Errorf("the provider has answered %d", response.StatusCode)
}
