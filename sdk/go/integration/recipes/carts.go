package main

// The batch handlers of tests/sdk/languages/test_batch_refusals.py, which describes them.

import (
	"context"
	"database/sql"
	"fmt"
	"net/http"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"gorm.io/gorm"
	"trypact.example/trypact"
)

type cart struct{ Skus []string }

// serveCarts serves a Try whose statements run through exec, which returns the number of changed rows.
func serveCarts[Tx any](layer string, shop *trypact.Participant[Tx], exec func(Tx, string) (int64, error)) {
	const hold = "UPDATE stock SET free = free - 1, held = held + 1 WHERE sku = '%s' AND free > 0"
	try := func(_ context.Context, tx Tx, calls []trypact.Call[cart]) ([]trypact.Answer, error) {
		var answers []trypact.Answer
		for _, call := range calls {
			answer := trypact.Accepted(call, len(calls))
			for _, sku := range call.Payload.Skus {
				rows, err := exec(tx, fmt.Sprintf(hold, sku))
				if err != nil {
					return nil, err
				}
				if rows == 0 {
					answer = trypact.Refused(call, fmt.Sprint(len(calls)))
					break
				}
			}
			clear(call.Payload.Skus)
			answers = append(answers, answer)
		}
		return answers, nil
	}
	trypact.BatchTCC(shop, "shop.reserve", try, nil, nil)
	http.Handle("/carts/"+layer, shop)
}

func serveSQLAndGormCarts(orm *gorm.DB, dialect trypact.Dialect) {
	plain := must(trypact.NewParticipant(must(orm.DB()), dialect, secret))
	serveCarts("sql", plain, func(tx *sql.Tx, statement string) (int64, error) {
		result, err := tx.Exec(statement)
		if err != nil {
			return 0, err
		}
		return result.RowsAffected()
	})
	serveCarts("gorm", must(withGorm(orm, dialect)), func(tx *gorm.DB, statement string) (int64, error) {
		result := tx.Exec(statement)
		return result.RowsAffected, result.Error
	})
}

func servePgxCarts(pool *pgxpool.Pool) {
	transactions := func(ctx context.Context, _ trypact.Envelope, work trypact.Work[pgx.Tx]) error {
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error {
			return work(tx, trypact.ConnOf(trypact.PostgreSQL, tx.QueryRow))
		})
	}
	shop := must(trypact.NewParticipantWith(transactions, secret))
	serveCarts("pgx", shop, func(tx pgx.Tx, statement string) (int64, error) {
		tag, err := tx.Exec(background, statement)
		return tag.RowsAffected(), err
	})
}
