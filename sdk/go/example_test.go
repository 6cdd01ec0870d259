package trypact_test

import (
	"context"
	"database/sql"
	"errors"
	"fmt"

	"trypact.example/trypact"
)

// The existing business code of a service.
var (
	Reserve, Ship, Restock func(ctx context.Context, tx *sql.Tx, item struct{ SKU string }) error
	ErrOutOfStock          = errors.New("out of stock")
	stock                  *trypact.Participant[*sql.Tx]
)

func ExampleTryOf() {
	stock.RefuseOn(ErrOutOfStock, "OUT_OF_STOCK")
	trypact.TCC(stock, "stock.reserve",
		trypact.TryOf(Reserve), trypact.HandlerOf(Ship), trypact.HandlerOf(Restock))
}

func ExampleClient_Execute() {
	ctx := context.Background()
	payload := map[string]any{"account": "ada", "cents": 500}
	_, err := trypact.NewClient().Execute(ctx, trypact.Request{
		Xid:  "transfer-17",
		Name: "transfer",
		Branches: []trypact.Branch{
			{Action: "limits.use", Payload: payload},
			{Action: "wallet.debit", Payload: payload},
		},
	})
	var final *trypact.Error
	switch {
	case err == nil:
		fmt.Println("confirmed")
	case errors.As(err, &final) && final.Transaction != nil:
		fmt.Println("cancelled:", final.Reason)
	default:
		fmt.Println(err) // rejected, or the outcome is unknown: keep the xid
	}
}
