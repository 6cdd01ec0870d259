package integration

import (
	"context"
	"crypto/rand"
	"database/sql"
	"errors"
	"fmt"
	"net/url"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"trypact.example/trypact"
	"trypact.example/trypact/trypacttest"
)

func TestTestPackageRelaysTheEventsOfBothDatabases(t *testing.T) {
	const topic = trypact.Topic[string]("order.relayed")
	db, mySQL := openPool(t), open(t, trypact.MySQL)
	shop := must(trypact.NewParticipant(db, trypact.PostgreSQL, ""))
	publish := func(ctx context.Context, tx *sql.Tx, call trypact.Call[string]) error {
		return topic.Publish(ctx, trypact.PostgreSQL.Conn(tx), "order-1", call.Payload+" "+string(call.Operation))
	}
	try := func(ctx context.Context, tx *sql.Tx, call trypact.Call[string]) (any, error) {
		return nil, publish(ctx, tx, call)
	}
	trypact.TCC(shop, holdStock, try, publish, publish)
	save := trypact.LocalPivot(shop, "order.save", try)
	events := trypacttest.Subscriber(shop, topic)
	env := trypacttest.Start(t, shop)
	// The DSN has the form that GORM's guide shows.
	config := must(pgx.ParseConfig(variable(t, "POSTGRES_URL")))
	env.Relay(fmt.Sprintf("host=%s port=%d user=%s password='%s' dbname=%s search_path=public TimeZone=Asia/Shanghai",
		config.Host, config.Port, config.User, config.Password, config.Database))
	address := must(url.Parse(variable(t, "MYSQL_URL")))
	env.Relay(fmt.Sprintf("%s@tcp(%s)%s?parseTime=true", address.User, address.Host, address.Path))

	branches := []trypact.Branch{holdStock.With("hold"), save.With("save")}
	must(shop.Client.Execute(background, trypact.Request{Name: "order", Key: []string{rand.Text()}, Branches: branches}))
	pool := must(pgxpool.New(background, variable(t, "POSTGRES_URL")))
	defer pool.Close()
	for payload, ending := range map[string]error{"pgx": nil, "rolled back": errors.New("failure")} {
		expectError(t, pgx.BeginFunc(background, pool, func(tx pgx.Tx) error {
			must(0, topic.Publish(background, trypact.ConnOf(trypact.PostgreSQL, tx.QueryRow), "order-1", payload))
			return ending
		}), ending)
	}
	env.Advance(0)
	want := []string{"hold try", "save try", "hold confirm", "pgx"}
	expectEqual(t, events.Of(trypact.OperationDeliver), want...)

	tx := must(mySQL.Begin())
	must(0, trypact.MySQL.Publish(background, tx, string(topic), "zoë", "🫖"))
	must(0, tx.Commit())
	env.Advance(0)
	expectEqual(t, events.Of(trypact.OperationDeliver), append(want, "🫖")...)
}
