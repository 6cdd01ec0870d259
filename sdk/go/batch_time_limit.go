package trypact

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"time"
)

// After the time limit of a batch, the coordinator sends its calls alone, and they need its rows.
// The end of a context does not always release them: pgx does not roll back while a handler sleeps,
// a statement may lack the context, and MySQL continues a statement whose client has disconnected.
// So PostgreSQL gets timeouts for the transaction, and a session of MySQL is killed.

// The longest wait for the connection that kills a session.
const killTimeout = 10 * time.Second

var errTimeLimit = errors.New("the time limit of the batch has passed")

// timeLimit ends the context of a batch.
type timeLimit struct {
	deadline time.Time
	timer    *time.Timer
}

// batchMark is the key of a value that only the context of a batch has.
type batchMark struct{}

// withinLimit returns the error of work, or errTimeLimit without waiting for its end.
func withinLimit(
	request context.Context, timeout time.Duration, work func(context.Context, timeLimit) error,
) error {
	ctx, cancel := context.WithCancel(context.WithValue(context.WithoutCancel(request), batchMark{}, true))
	defer cancel()
	limit := timeLimit{time.Now().Add(timeout), time.AfterFunc(timeout, cancel)}
	defer limit.timer.Stop()
	ended := make(chan error, 1)
	go func() {
		err := errors.New("the handler has called runtime.Goexit")
		defer func() { ended <- err }()
		defer recoverInto(&err)
		err = work(ctx, limit)
	}()
	select {
	case err := <-ended:
		return err
	case <-ctx.Done():
		return errTimeLimit
	}
}

// applyTo limits a local transaction that has just begun.
func (l timeLimit) applyTo(ctx context.Context, conn Conn) error {
	l.resume() // LocalTransactions may retry its work after a failed commit
	if conn.dialect == MySQL {
		return nil
	}
	_, err := conn.query(ctx, "SELECT _trypact_lower_timeout('statement_timeout', $1) || "+
		"_trypact_lower_timeout('idle_in_transaction_session_timeout', $1)",
		max(time.Until(l.deadline).Milliseconds(), 0)+1)
	return err
}

// suspend precedes the commit, and fails if the limit has passed. An interrupted commit could take
// effect after the functions of [Call.AfterTransaction] have released their locks.
func (l timeLimit) suspend() error {
	if !l.timer.Stop() {
		return errTimeLimit
	}
	return nil
}

func (l timeLimit) resume() { l.timer.Reset(time.Until(l.deadline)) }

// killAtLimit kills the MySQL session of conn if ctx belongs to a batch, and ends before stop is called.
func killAtLimit(ctx context.Context, db *sql.DB, conn *sql.Conn) (stop func()) {
	if ctx.Value(batchMark{}) == nil {
		return func() {}
	}
	session, err := sessionOf(ctx, conn)
	if err != nil {
		return func() {} // database/sql still rolls back between two statements
	}
	spare := context.AfterFunc(ctx, func() { session.kill(db) })
	return func() {
		if ctx.Err() != nil || !spare() {
			discard(conn) // so that the kill cannot hit another transaction
		}
	}
}

type mySQLSession struct {
	server string
	id     uint64
}

func sessionOf(ctx context.Context, conn *sql.Conn) (session mySQLSession, err error) {
	row := conn.QueryRowContext(ctx, "SELECT CONCAT(@@hostname, ':', @@port), CONNECTION_ID()")
	err = row.Scan(&session.server, &session.id)
	return session, err
}

func (s mySQLSession) kill(db *sql.DB) {
	ctx, cancel := context.WithTimeout(context.Background(), killTimeout)
	defer cancel()
	conn, err := db.Conn(ctx)
	if err != nil {
		return
	}
	defer conn.Close()
	// Behind a load balancer, the id can belong to an unrelated session of another server.
	if own, err := sessionOf(ctx, conn); err == nil && own.server == s.server {
		_, _ = conn.ExecContext(ctx, fmt.Sprint("KILL ", s.id)) // fails if the session has ended
	}
}
