package trypact_test

import (
	"context"
	"errors"
	"fmt"

	"trypact.example/trypact"
)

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
	case errors.As(err, &final):
		fmt.Println(final.Code, final.Reason)
	default:
		fmt.Println(err) // the outcome is unknown: repeat the request with the same xid
	}
}
