package main

import (
	"context"
	"database/sql"
	"database/sql/driver"
	"strings"
	"time"

	"golang.org/x/sync/singleflight"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
)

// newPool takes a PostgreSQL URL, or a MySQL DSN such as root@tcp(127.0.0.1:3306)/shop.
func newPool(dsn string, connections int) (*gorm.DB, *sql.DB, error) {
	open := mysql.Open
	if strings.HasPrefix(dsn, "postgres") {
		open = postgres.Open
	}
	orm, err := gorm.Open(open(dsn))
	if err != nil {
		return nil, nil, err
	}
	db, err := orm.DB()
	if err != nil {
		return nil, nil, err
	}
	db.SetMaxOpenConns(connections)
	db.SetMaxIdleConns(connections)
	return orm, db, nil
}

var checkInFlight singleflight.Group

// checkWritable fails if the database is down, locked or read-only. It changes no row.
// Concurrent requests share the check in flight, so that they do not queue for a connection.
func checkWritable(db *sql.DB) error {
	_, err, _ := checkInFlight.Do("orders", func() (any, error) { return nil, updateNoRow(db) })
	return err
}

func updateNoRow(db *sql.DB) error {
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
	defer cancel()
	conn, err := db.Conn(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	if _, err = conn.ExecContext(ctx, "UPDATE orders SET note = note WHERE 1 = 0"); err != nil {
		// This closes the connection, which may lead to a former primary.
		_ = conn.Raw(func(any) error { return driver.ErrBadConn })
	}
	return err
}
