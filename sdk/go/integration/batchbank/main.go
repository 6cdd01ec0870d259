// The bank of tests/sdk/languages/test_batch_handlers.py, which describes it.
// tests/system/upgrade also builds it with the library of the last release.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"slices"
	"syscall"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

type move struct {
	Account, Debit, Credit int64
	Fails                  []trypact.Operation
}

type call = trypact.Call[move]

func moveAll(ctx context.Context, tx *sql.Tx, calls []call) ([]trypact.Answer, error) {
	const update = "UPDATE account SET free = free + %d, held = held + %d WHERE id = %d AND free + %[1]d >= 0"
	const insert = "INSERT INTO entry VALUES ('%s', '%s', '%s', %d)"
	slices.SortFunc(calls, func(a, b call) int { return cmp.Compare(a.Payload.Account, b.Payload.Account) })
	var answers []trypact.Answer
	for _, c := range calls {
		m := c.Payload
		free, held := -m.Debit, m.Debit+m.Credit
		switch c.Operation {
		case trypact.OperationConfirm:
			free, held = m.Credit, -held
		case trypact.OperationCancel:
			free, held = m.Debit, -held
		}
		changed, err := tx.ExecContext(ctx, fmt.Sprintf(update, free, held, m.Account))
		if err != nil {
			return nil, err
		}
		if must(changed.RowsAffected()) == 0 {
			answers = append(answers, trypact.Refused(c, "no_money"))
			continue
		}
		if _, err := tx.ExecContext(ctx, fmt.Sprintf(insert, c.Xid, c.BranchID, c.Operation, len(calls))); err != nil {
			return nil, err
		}
		if c.Attempt == 1 && slices.Contains(m.Fails, c.Operation) {
			return nil, errors.New("injected failure")
		}
		answers = append(answers, trypact.Accepted(c, c.Xid+" "+c.BranchID))
	}
	return answers, nil
}

func finishAll(ctx context.Context, tx *sql.Tx, calls []call) error {
	_, err := moveAll(ctx, tx, calls)
	return err
}

func main() {
	driver, dialect, source := "pgx", trypact.PostgreSQL, os.Getenv("DATABASE_URL")
	if parts := must(url.Parse(source)); parts.Scheme == "mysql" {
		driver, dialect = "mysql", trypact.MySQL
		source = fmt.Sprintf("%s@tcp(%s)%s", parts.User, parts.Host, parts.Path)
	}
	db := must(sql.Open(driver, source))
	db.SetMaxOpenConns(10)
	db.SetMaxIdleConns(10)
	bank := must(trypact.NewParticipant(db, dialect, ""))
	trypact.BatchTCC(bank, "bank.move", moveAll, finishAll, finishAll)
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT")))
	server := &http.Server{Handler: bank}
	go func() { log.Print(server.Serve(listener)) }()
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	// Register returns after SIGTERM, when the instance has deregistered.
	err := bank.Register(ctx, fmt.Sprintf("http://%s/", listener.Addr()))
	if err := errors.Join(err, server.Shutdown(context.Background())); err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
