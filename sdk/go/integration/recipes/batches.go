package main

// The guide's batch handlers, for tests/sdk/languages/test_batch_handlers.py.

import (
	"cmp"
	"context"
	"database/sql"
	"net/http"
	"slices"

	"trypact.example/trypact"
)

// Use is the payload of limits.use.
type Use struct {
	Account string `json:"account"`
	Cents   int64  `json:"cents"`
}

func byAccount(a, b trypact.Call[Use]) int { return cmp.Compare(a.Payload.Account, b.Payload.Account) }

func holdAll(ctx context.Context, tx *sql.Tx, calls []trypact.Call[Use]) ([]trypact.Answer, error) {
	slices.SortStableFunc(calls, byAccount) // so that all batches lock their rows in the same order
	var answers []trypact.Answer
	for _, call := range calls {
		if call.Payload.Cents <= 0 {
			answers = append(answers, trypact.Refused(call, "INVALID_AMOUNT"))
			continue
		}
		result, err := tx.ExecContext(ctx, `UPDATE limits SET free = free - $1, held = held + $1
			WHERE account = $2 AND free >= $1`, call.Payload.Cents, call.Payload.Account)
		if err != nil {
			return nil, err
		}
		switch rows, err := result.RowsAffected(); {
		case err != nil:
			return nil, err
		case rows == 0:
			answers = append(answers, trypact.Refused(call, "OVER_DAILY_LIMIT"))
		default:
			answers = append(answers, trypact.Accepted(call, map[string]string{"reference": call.Xid}))
		}
	}
	return answers, nil
}

func updateAll(update string) trypact.BatchHandler[*sql.Tx, Use] {
	return func(ctx context.Context, tx *sql.Tx, calls []trypact.Call[Use]) error {
		slices.SortStableFunc(calls, byAccount)
		for _, call := range calls {
			if _, err := tx.ExecContext(ctx, update, call.Payload.Cents, call.Payload.Account); err != nil {
				return err
			}
		}
		return nil
	}
}

func serveBatches(db *sql.DB, dialect trypact.Dialect) {
	limits := must(trypact.NewParticipant(db, dialect, secret))
	trypact.BatchTCC(limits, "limits.use", holdAll,
		updateAll(`UPDATE limits SET held = held - $1 WHERE account = $2`),
		updateAll(`UPDATE limits SET free = free + $1, held = held - $1 WHERE account = $2`))
	http.Handle("/batches", limits)
}
