package main

// The actions of tests/sdk/languages/test_locks.py: the guide's mistake, and its two repairs.

import (
	"context"
	"database/sql"
	"net/http"
	"sync"

	"trypact.example/trypact"
)

// Payment is the payload of wallet.debit.
type Payment struct {
	Account string
	Cents   int64
}

var (
	lock  sync.Mutex
	cache sync.Map
)

func debit(ctx context.Context, tx *sql.Tx, p Payment) error {
	row := tx.QueryRowContext(ctx, "SELECT balance FROM account WHERE name = $1", p.Account)
	return book(ctx, tx, row, p)
}

func debitLockedRow(ctx context.Context, tx *sql.Tx, p Payment) error {
	row := tx.QueryRowContext(ctx, "SELECT balance FROM account WHERE name = $1 FOR UPDATE", p.Account)
	return book(ctx, tx, row, p)
}

func book(ctx context.Context, tx *sql.Tx, row *sql.Row, p Payment) error {
	var balance int64
	if err := row.Scan(&balance); err != nil {
		return err
	}
	if balance < p.Cents {
		return trypact.Refuse("INSUFFICIENT_FUNDS")
	}
	const update = "UPDATE account SET balance = $1 WHERE name = $2"
	_, err := tx.ExecContext(ctx, update, balance-p.Cents, p.Account)
	return err
}

func payWithDefer(ctx context.Context, tx *sql.Tx, call trypact.Call[Payment]) (any, error) {
	lock.Lock()
	defer lock.Unlock() // Wrong: the commit comes later.
	defer cache.Delete(call.Payload.Account)
	return nil, debit(ctx, tx, call.Payload)
}

func pay(ctx context.Context, tx *sql.Tx, call trypact.Call[Payment]) (any, error) {
	lock.Lock()
	call.AfterTransaction(lock.Unlock)
	call.AfterTransaction(func() { cache.Delete(call.Payload.Account) })
	return nil, debit(ctx, tx, call.Payload)
}

func serveLocks(db *sql.DB, dialect trypact.Dialect) {
	once := trypact.SQLTransactions(db, dialect)
	// Retries the work, as after a deadlock.
	twice := func(ctx context.Context, call trypact.Envelope, work trypact.Work[*sql.Tx]) error {
		first := must(db.Begin())
		work(first, trypact.ConnOf(dialect, first.QueryRowContext))
		first.Rollback()
		return once(ctx, call, work)
	}
	serveDebit("early-unlock", once, payWithDefer)
	serveDebit("row-lock", once, trypact.TryOf(debitLockedRow))
	serveDebit("late-unlock", once, pay)
	serveDebit("late-unlock-repeated", twice, pay)
}

func serveDebit(
	route string, transactions trypact.LocalTransactions[*sql.Tx], try trypact.TryHandler[*sql.Tx, Payment],
) {
	wallet := must(trypact.NewParticipantWith(transactions, secret))
	refund := func(ctx context.Context, tx *sql.Tx, call trypact.Call[Payment]) error {
		call.Payload.Cents = -call.Payload.Cents
		_, err := try(ctx, tx, call)
		return err
	}
	trypact.Saga(wallet, "wallet.debit", try, refund)
	http.Handle("/"+route, wallet)
}
