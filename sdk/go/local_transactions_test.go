package trypact

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"errors"
	"testing"
)

var errStandby = errors.New("cannot set transaction read-write mode during recovery")

// standby is a connection of lib/pq to a standby, and its own connector.
type standby struct{ driver.Conn }

func (s standby) Connect(context.Context) (driver.Conn, error) { return s, nil }
func (standby) Driver() driver.Driver                          { return nil }
func (standby) Begin() (driver.Tx, error)                      { return nil, errStandby }
func (standby) Close() error                                   { return nil }

func TestSQLTransactionsCloseAConnectionThatCannotBegin(t *testing.T) {
	db := sql.OpenDB(standby{})
	defer db.Close()

	err := SQLTransactions(db, PostgreSQL)(context.Background(), Envelope{}, nil)

	if open := db.Stats().OpenConnections; !errors.Is(err, errStandby) || open != 0 {
		t.Errorf("got %v and %d open connections", err, open)
	}
}
