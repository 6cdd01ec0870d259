package main

// The guide's recipe for request state, for tests/sdk/languages/test_existing_code.py.

import (
	"context"
	"database/sql"
	"errors"
	"net/http"

	"trypact.example/trypact"
)

type tenantKey struct{}

// moveGoods is existing code, whose filter turns itself off without a tenant.
func moveGoods(free, held int) func(context.Context, *sql.Tx, string) error {
	return func(ctx context.Context, tx *sql.Tx, sku string) error {
		_, err := tx.ExecContext(ctx, `UPDATE goods SET free = free + $1, held = held + $2
			WHERE sku = $3 AND tenant = COALESCE($4, tenant)`, free, held, sku, ctx.Value(tenantKey{}))
		return err
	}
}

func asTenant[P any](work func(context.Context, *sql.Tx, P) error) trypact.Handler[*sql.Tx, P] {
	return func(ctx context.Context, tx *sql.Tx, call trypact.Call[P]) error {
		tenant := call.Metadata["tenant"]
		if tenant == "" {
			return errors.New("the transaction has no tenant")
		}
		return work(context.WithValue(ctx, tenantKey{}, tenant), tx, call.Payload)
	}
}

func serveTenants(db *sql.DB, dialect trypact.Dialect) {
	shop := must(trypact.NewParticipant(db, dialect, secret))
	hold, sell, release := moveGoods(-1, 1), moveGoods(0, -1), moveGoods(1, -1)
	trypact.TCC(shop, "shop.bare", trypact.TryOf(hold), trypact.HandlerOf(sell), trypact.HandlerOf(release))

	try := func(ctx context.Context, tx *sql.Tx, call trypact.Call[string]) (any, error) {
		return nil, asTenant(hold)(ctx, tx, call)
	}
	trypact.TCC(shop, "shop.reserve", try, asTenant(sell), asTenant(release))

	tryAll := func(ctx context.Context, tx *sql.Tx, calls []trypact.Call[string]) ([]trypact.Answer, error) {
		var answers []trypact.Answer
		for _, call := range calls {
			answers = append(answers, trypact.Accepted(call, nil))
		}
		return answers, forEachCall(hold)(ctx, tx, calls)
	}
	trypact.BatchTCC(shop, "shop.batch", tryAll, forEachCall(sell), forEachCall(release))
	http.Handle("/tenant-filter", shop)
}

func forEachCall(work func(context.Context, *sql.Tx, string) error) trypact.BatchHandler[*sql.Tx, string] {
	return func(ctx context.Context, tx *sql.Tx, calls []trypact.Call[string]) error {
		for _, call := range calls {
			if err := asTenant(work)(ctx, tx, call); err != nil {
				return err
			}
		}
		return nil
	}
}
