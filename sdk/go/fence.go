package trypact

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"fmt"
	"runtime/debug"
	"strings"
)

// Dialect is the kind of a participant's database.
type Dialect int

// The dialects. MySQL includes MariaDB.
const (
	PostgreSQL Dialect = iota
	MySQL
)

var errDatabase = errors.New("the database is unavailable")

// fence calls the routines that `trypact fence sql` prints.
type fence struct {
	db      *sql.DB
	dialect Dialect
}

// call returns the text that a routine returns, or "" for NULL.
func (f fence) call(ctx context.Context, tx *sql.Tx, routine string, args ...any) (string, error) {
	verb, marks := "SELECT", []string{"$1", "$2", "$3", "$4"}
	if f.dialect == MySQL {
		verb, marks = "CALL", []string{"?", "?", "?", "?"}
	}
	query := fmt.Sprintf("%s %s(%s)", verb, routine, strings.Join(marks[:len(args)], ", "))
	var text sql.NullString
	if err := tx.QueryRowContext(ctx, query, args...).Scan(&text); err != nil {
		return "", fmt.Errorf("%s, a routine of `trypact fence sql`: %w", routine, err)
	}
	return text.String, nil
}

// transact runs work in a local transaction, and commits unless work fails or panics.
func (f fence) transact(ctx context.Context, work func(*sql.Tx) error) error {
	conn, err := f.db.Conn(ctx)
	if err != nil {
		return fmt.Errorf("%w: %w", errDatabase, err)
	}
	defer conn.Close()
	if f.dialect == MySQL {
		// A deadlock ends the transaction. If a handler ignores that error, autocommit would make
		// its next statements permanent without the fence row.
		_, err = conn.ExecContext(ctx, "SET @trypact_autocommit = @@autocommit, autocommit = 0")
		if err != nil {
			discard(conn)
			return fmt.Errorf("%w: %w", errDatabase, err)
		}
		defer restoreAutocommit(ctx, conn)
	}
	tx, err := conn.BeginTx(ctx, nil)
	if err != nil {
		return fmt.Errorf("%w: %w", errDatabase, err)
	}
	defer tx.Rollback() // for runtime.Goexit
	if err := recovering(work, tx); err != nil {
		if failure := tx.Rollback(); failure != nil && !errors.Is(failure, sql.ErrTxDone) {
			discard(conn)
			// Not %w for err, because a refusal is valid only after its rollback.
			return fmt.Errorf("%w: %w, after: %v", errDatabase, failure, err)
		}
		return err
	}
	if err := tx.Commit(); err != nil {
		discard(conn)
		return fmt.Errorf("%w, or has rejected the commit: %w", errDatabase, err)
	}
	return nil
}

func recovering(work func(*sql.Tx) error, tx *sql.Tx) (err error) {
	defer func() {
		if value := recover(); value != nil {
			err = fmt.Errorf("panic: %v\n%s", value, debug.Stack())
		}
	}()
	return work(tx)
}

func restoreAutocommit(ctx context.Context, conn *sql.Conn) {
	_, err := conn.ExecContext(ctx, "SET autocommit = IF(@trypact_autocommit, 1, 0)")
	if err != nil {
		discard(conn)
	}
}

// discard closes a connection whose state is unknown, so that the pool does not reuse it.
func discard(conn *sql.Conn) {
	_ = conn.Raw(func(any) error { return driver.ErrBadConn })
}
