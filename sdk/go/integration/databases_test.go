package integration

import (
	"context"
	"database/sql"
	"errors"
	"strings"
	"testing"
	"time"

	"trypact.example/trypact"
)

const unavailable = `500 {"error": "database_unavailable"}`

// send expects the answer to a call of bank.debit whose fields replace the empty metadata.
func (b *bank) send(operation, fields, payload, expected string) {
	b.t.Helper()
	body := strings.Replace(b.body("bank.debit", "tcc", operation, payload), `"metadata": {}`, fields, 1)
	b.expect(signed(body, time.Now()), expected)
}

func (b *bank) inspect(fields, expected string) {
	b.t.Helper()
	b.expect(signed(`{"operation": "inspect", "participant": "bank", "changed_since_us": 0,
		"branches": [{"xid": "none", "branch_id": "b"}], "cursor": "", `+fields+`"payload": null}`,
		time.Now()), expected)
}

// servePending replaces the participant. Its Try writes the name of its database, and stays pending.
func (b *bank) servePending(p *trypact.Participant[*sql.Tx]) {
	p.Logger, b.Participant = b.Logger, p
	try := func(_ context.Context, tx *sql.Tx, c trypact.Envelope) (any, error) {
		return nil, errors.Join(b.write(tx, c.Database), trypact.ErrPending)
	}
	trypact.TCC(p, "bank.debit", try, nil, nil)
}

func TestParticipantChoosesADatabaseWithoutUsingIt(t *testing.T) {
	var tenants trypact.Databases[*sql.Tx]
	failures := map[string]error{
		"closed": trypact.Refuse("CLOSED"), "gone": sql.ErrNoRows,
		"broken": errors.New("broken"), "busy": trypact.RetryLater(time.Second),
	}
	database := func(_ context.Context, c trypact.Call[struct{ Tenant string }]) (string, error) {
		if c.Payload.Tenant == "panic" {
			panic("broken")
		}
		if err := failures[c.Payload.Tenant]; err != nil {
			return "acme", err
		}
		return c.Payload.Tenant, nil
	}
	b := newBank(t, trypact.PostgreSQL)
	b.servePending(must(trypact.NewParticipantOf(&tenants, database, variable(t, "SECRET"))))
	b.RefuseOn(sql.ErrNoRows, "GONE")
	b.inspect("", `200 {"databases": []}`)
	for _, name := range []string{"acme", "", "a b", "a\n", strings.Repeat("a", 65)} {
		if err := tenants.Set(name, nil); (err == nil) != (name == "acme") {
			t.Errorf("%q: %v", name, err)
		}
	}
	b.inspect("", `200 {"databases": ["acme"]}`)
	for tenant, expected := range map[string]string{
		`"acme"`:   `200 {"database": "acme"}`,
		`"x"`:      `200 {"refused": "UNKNOWN_DATABASE: no database is named \"x\"", "failed": true}`,
		`null`:     `200 {"refused": "UNKNOWN_DATABASE`,
		`5`:        `200 {"refused": "invalid payload`,
		`"closed"`: `200 {"refused": "CLOSED", "failed": true}`,
		`"gone"`:   `200 {"refused": "GONE", "failed": true}`,
		`"broken"`: `500 {"error": "handler_failed"`,
		`"panic"`:  `500 {"error": "handler_failed"`,
		`"busy"`:   `503`,
	} {
		payload := `{"tenant": ` + tenant + `}`
		b.send("try", `"metadata": {}`, payload, expected)
		b.send("confirm", `"metadata": {}`, payload, expected)
		b.send("cancel", `"tried": true`, payload, expected)
		if strings.Contains(expected, "refused") {
			expected = `200 {"ok": null}`
		}
		b.send("cancel", `"metadata": {}`, payload, expected)
	}
}

func TestParticipantRunsAndCompletesACallInItsDatabase(t *testing.T) {
	b, other := newBank(t, trypact.PostgreSQL), newBank(t, trypact.MySQL)
	db, secret := b.db, variable(t, "SECRET")
	other.xid = b.xid
	var tenants trypact.Databases[*sql.Tx]
	database := func(_ context.Context, call trypact.Envelope) (string, error) {
		return call.Metadata["tenant"], nil
	}
	shop, err := trypact.NewParticipantOf(&tenants, database, secret)
	b.servePending(must(shop, err))
	err = tenants.Set("acme", trypact.SQLTransactions(db, trypact.PostgreSQL))
	must(0, errors.Join(err, tenants.Set("other", trypact.SQLTransactions(other.db, trypact.MySQL))))

	for _, payload := range []string{"null", "[null]", `{"cents": 5}`} {
		b.send("try", `"metadata": {"tenant": "acme"}`, payload, `200 {"database": "acme"}`)
	}
	for _, name := range []string{"acme", "other"} {
		b.send("try", `"database": "`+name+`", "metadata": {"tenant": "acme"}`, "{}", "202")
		b.inspect(`"database": "`+name+`", `, "200")
	}
	key := trypact.Key{Xid: b.xid, BranchID: "b", Operation: "try"}
	effect := func(tx *sql.Tx) error { return b.write(tx, "done") }
	if shop.Complete(context.Background(), key, nil, effect) == nil {
		t.Error("a key without a database is accepted")
	}
	key.Database = "other"
	must(0, shop.Complete(context.Background(), key, nil, effect))
	b.expectEffects("acme")
	other.expectEffects("done other")

	tenants.Delete("other")
	for _, instance := range []*bank{b, other} { // the second has a single database
		instance.send("cancel", `"database": "other", "metadata": {"tenant": "acme"}`, "{}", unavailable)
		instance.inspect(`"database": "other", `, unavailable)
	}

	// The transactions of each database are checked before their first handler.
	must(0, tenants.Set("acme", func(_ context.Context, _ trypact.Envelope, work trypact.Work[*sql.Tx]) error {
		return work(nil, trypact.ConnOf(trypact.PostgreSQL, db.QueryRowContext))
	}))
	b.send("try", `"database": "acme"`, "{}", "500")
	if !strings.Contains(b.log.String(), "must begin a transaction") {
		t.Error(&b.log)
	}
}
