// These tests need the servers that tests/sdk/languages/test_libraries.py provides.
package integration

import (
	"bytes"
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"database/sql"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"math/big"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

type amount struct{ Cents int64 }

type call = trypact.Call[amount]

// bank is a participant with a pool of one connection. Its handlers add rows to `effects` under the
// xid of their call, because the coordinator may still send the Cancel of an earlier test.
type bank struct {
	*trypact.Participant[*sql.Tx]
	t       *testing.T
	xid     string
	db      *sql.DB
	dialect trypact.Dialect
	log     bytes.Buffer
	// Runs at the end of the Try.
	then func(context.Context, *sql.Tx, call) (any, error)
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func variable(t *testing.T, name string) string {
	if os.Getenv(name) == "" {
		t.Fatalf("%s is not set", name)
	}
	return os.Getenv(name)
}

func open(t *testing.T, dialect trypact.Dialect) *sql.DB {
	driver, address := "pgx", variable(t, "POSTGRES_URL")
	if dialect == trypact.MySQL {
		u := must(url.Parse(variable(t, "MYSQL_URL")))
		driver, address = "mysql", fmt.Sprintf("%s@tcp(%s)%s", u.User, u.Host, u.Path)
	}
	db := must(sql.Open(driver, address))
	db.SetMaxOpenConns(1)
	t.Cleanup(func() { db.Close() })
	return db
}

func newBank(t *testing.T, dialect trypact.Dialect) *bank {
	b := &bank{t: t, xid: fmt.Sprint("go/", time.Now().UnixNano()), dialect: dialect}
	b.db = open(t, dialect)
	b.Participant = must(trypact.NewParticipant(b.db, dialect, variable(t, "SECRET")))
	b.Logger = slog.New(slog.NewTextHandler(&b.log, nil))
	b.then = func(_ context.Context, _ *sql.Tx, c call) (any, error) { return c.Payload, nil }
	try := func(ctx context.Context, tx *sql.Tx, c call) (any, error) {
		if err := writeEffect(tx, c.Xid, "try"); err != nil {
			return nil, err
		}
		return b.then(ctx, tx, c)
	}
	finish := func(_ context.Context, tx *sql.Tx, c call) error {
		var tried amount
		if err := c.TryResult(&tried); err != nil && !errors.Is(err, trypact.ErrNoResult) {
			return err
		}
		return writeEffect(tx, c.Xid, fmt.Sprintf("%s%d", c.Operation, tried.Cents))
	}
	trypact.TCC(b.Participant, "bank.debit", try, finish, finish)
	trypact.Saga(b.Participant, "bank.pay", try, finish)
	deliver := func(_ context.Context, tx *sql.Tx, c call) error { return writeEffect(tx, c.Xid, "deliver") }
	trypact.Message(b.Participant, "bank.notify", deliver)
	return b
}

func onBothDatabases(t *testing.T, test func(*bank)) {
	t.Run("PostgreSQL", func(t *testing.T) { test(newBank(t, trypact.PostgreSQL)) })
	t.Run("MySQL", func(t *testing.T) { test(newBank(t, trypact.MySQL)) })
}

func writeEffect(tx *sql.Tx, xid, effect string) error {
	_, err := tx.Exec(fmt.Sprintf("INSERT INTO effects VALUES ('%s', '%s')", xid, effect))
	return err
}

func (b *bank) write(tx *sql.Tx, effect string) error {
	return writeEffect(tx, b.xid, effect)
}

func (b *bank) expectEffects(expected string) {
	b.t.Helper()
	rows := must(b.db.Query("SELECT effect FROM effects WHERE xid = '" + b.xid + "' ORDER BY 1"))
	var effects []string
	for rows.Next() {
		effects = append(effects, "")
		rows.Scan(&effects[len(effects)-1])
	}
	if found := strings.Join(effects, " "); found != expected {
		b.t.Fatalf("effects %q, expected %q", found, expected)
	}
}

func (b *bank) body(action, kind, operation, payload string) string {
	return fmt.Sprintf(`{"xid": %q, "branch_id": "b", "action": %q, "kind": %q, "operation": %q,
		"attempt": 1, "not_after": null, "decision": null, "metadata": {}, "payload": %s}`,
		b.xid, action, kind, operation, payload)
}

func signed(body string, at time.Time) *http.Request {
	key := must(base64.StdEncoding.DecodeString(strings.TrimPrefix(os.Getenv("SECRET"), "whsec_")))
	mac := hmac.New(sha256.New, key)
	fmt.Fprintf(mac, "id.%d.%s", at.Unix(), body)
	r := httptest.NewRequest("POST", "/", strings.NewReader(body))
	r.Header.Set("webhook-id", "id")
	r.Header.Set("webhook-timestamp", fmt.Sprint(at.Unix()))
	r.Header.Set("webhook-signature", "v1,old v1,"+base64.StdEncoding.EncodeToString(mac.Sum(nil)))
	return r
}

// debit returns a call whose amount a float64 would round.
func (b *bank) debit(operation string) *http.Request {
	return signed(b.body("bank.debit", "tcc", operation, `{"cents": 9007199254740993}`), time.Now())
}

// expect sends a request, and compares the start of the status and the body, without spaces.
func (b *bank) expect(r *http.Request, expected string) http.Header {
	b.t.Helper()
	w := httptest.NewRecorder()
	b.ServeHTTP(w, r)
	found := strings.ReplaceAll(fmt.Sprint(w.Code, w.Body), " ", "")
	if !strings.HasPrefix(found, strings.ReplaceAll(expected, " ", "")) {
		b.t.Fatalf("response %s, expected %s; log: %s", found, expected, &b.log)
	}
	return w.Header()
}

func (b *bank) returns(result any, err error) {
	b.then = func(context.Context, *sql.Tx, call) (any, error) { return result, err }
}

// abort causes an error that ends the transaction, and ignores it.
func (b *bank) abort(tx *sql.Tx) {
	if b.dialect == trypact.PostgreSQL {
		tx.Exec("SELECT 1 / 0")
		return
	}
	// The victim of a deadlock is the transaction with fewer writes.
	other := must(open(b.t, b.dialect).Begin())
	must(other.Exec("INSERT INTO effects VALUES ('', '')" + strings.Repeat(", ('', '')", 100)))
	must(other.Exec("SELECT id FROM locks WHERE id = 1 FOR UPDATE"))
	must(tx.Exec("SELECT id FROM locks WHERE id = 2 FOR UPDATE"))
	go func() {
		other.Exec("SELECT id FROM locks WHERE id = 2 FOR UPDATE")
		other.Rollback()
	}()
	if _, err := tx.Exec("SELECT id FROM locks WHERE id = 1 FOR UPDATE"); err == nil {
		b.t.Error("no deadlock")
	}
}

const ok = `200 {"ok": {"Cents": 9007199254740993}}`

func TestParticipantWithoutASecretRejectsCalls(t *testing.T) {
	t.Setenv("SECRET", "") // signs with the empty key
	for _, secret := range []string{"", " ", "whsec_"} {
		w := httptest.NewRecorder()
		must(trypact.NewParticipant(nil, trypact.MySQL, secret)).ServeHTTP(w, signed("[]", time.Now()))
		if w.Code != 401 || !strings.Contains(w.Body.String(), "no signing secret") {
			t.Errorf("%q: %d %s", secret, w.Code, w.Body)
		}
	}
	if _, err := trypact.NewParticipant(nil, trypact.MySQL, "whsec_!"); err == nil {
		t.Error("a malformed secret is accepted")
	}
}

func TestParticipantRejectsBadRequestsBeforeTheFence(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	b.db.Close()
	body, now := b.body("bank.debit", "tcc", "try", "null"), time.Now()
	if b.expect(httptest.NewRequest("POST", "/", strings.NewReader("{}")), "401"); b.log.Len() > 0 {
		t.Error("the coordinator's ping is logged")
	}
	forged := signed(body, now)
	forged.Header.Set("webhook-id", "other")
	b.expect(forged, "401")
	b.expect(signed(body, now.Add(-6*time.Minute)), "401")
	b.expect(signed(body, now.Add(6*time.Minute)), "401")
	b.expect(signed(body+strings.Repeat(" ", 2<<20), now), "413")
	b.expect(signed("{", now), "400")
	b.expect(httptest.NewRequest("GET", "/", nil), "405")
	otherKind := b.body("bank.debit", "saga", "cancel", "null")
	b.expect(signed(otherKind, now), `500 {"error": "no_handler"}`)
	b.expect(signed(body, now), `500 {"error": "database_unavailable"}`)
}

func TestRefusalRollsBackAndIsFinal(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		b.returns(nil, fmt.Errorf("wrapped: %w", trypact.Refuse("NO")))
		b.expect(b.debit("try"), `200 {"refused": "NO"}`)
		b.returns(nil, nil)
		b.expect(b.debit("try"), `200 {"refused": "NO"}`)
		b.expectEffects("")
		b.xid += "as result"
		b.returns(trypact.Refuse("NO"), nil)
		b.expect(b.debit("try"), `200 {"refused": "NO"}`)
		b.xid += "invalid"
		w := httptest.NewRecorder()
		b.ServeHTTP(w, signed(b.body("bank.debit", "tcc", "try", `{"cents": 1.5}`), time.Now()))
		var refusal struct{ Failed bool }
		if json.Unmarshal(w.Body.Bytes(), &refusal); !refusal.Failed {
			b.t.Fatal(w.Body)
		}
	})
}

func TestTryWhoseResultIsFalseFailsWithoutAnEffect(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	key := trypact.Key{Xid: b.xid, BranchID: "b", Operation: "try"}
	reserved := trypact.Reserved{Result: false, ExpiresAt: time.Now()}
	for _, result := range []any{false, new(bool), reserved, map[string]bool{"ok": false}} {
		b.log.Reset()
		b.returns(result, nil)
		b.expect(b.debit("try"), `500 {"error": "handler_failed"`)
		b.expectEffects("")
		err := b.Complete(context.Background(), key, result, nil)
		if errs := fmt.Sprint(&b.log, err); strings.Count(errs, "trypact.Refuse(reason)") != 2 {
			t.Error("the remedy is missing:", errs)
		}
	}
	for _, key.Operation = range []trypact.Operation{"confirm", "cancel", "deliver"} {
		err := b.Complete(context.Background(), key, false, nil)
		if !strings.Contains(fmt.Sprint(err), "does not count as a success") {
			t.Error("false has completed", key.Operation, err)
		}
	}
	b.returns(map[string]bool{"vip": false}, nil)
	b.expect(b.debit("try"), `200 {"ok": {"vip": false}}`)
}

func TestTextThatJSONWouldAlterFailsItsCall(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	cut := "né"[:2]
	b.returns(map[string]string{"name": cut}, nil)
	b.expect(b.debit("try"), `500 {"error": "handler_failed"`)
	b.expectEffects("")
	branches := []trypact.Branch{{Action: "bank.debit", Payload: cut}}
	_, err := b.Client.Execute(context.Background(), trypact.Request{Name: "cut", Branches: branches})
	if errs := fmt.Sprint(&b.log, err); strings.Count(errs, "is not valid UTF-8") != 2 {
		t.Error("the remedy is missing:", errs)
	}
	trypact.Message(b.Participant, "bank.note", func(context.Context, *sql.Tx, trypact.Call[string]) error {
		return nil
	})
	half := signed(b.body("bank.note", "message", "deliver", `"a\ud83d"`), time.Now())
	b.expect(half, `200 {"refused": "invalid payload: a string has half of a`)
}

func TestResultWithoutExportedFieldsFailsItsTry(t *testing.T) {
	type charge struct{ fee int64 }
	b := newBank(t, trypact.PostgreSQL)
	for _, result := range []any{charge{5}, &charge{5}, []charge{{5}}} {
		b.returns(result, nil)
		b.expect(b.debit("try"), `500 {"error": "handler_failed"`)
		b.expectEffects("")
	}
	if log := fmt.Sprint(&b.log); !strings.Contains(log, "give it exported fields") {
		t.Error("the remedy is missing:", log)
	}
	// A time has no exported field either, but it encodes itself.
	b.returns([]time.Time{time.Now()}, nil)
	b.expect(b.debit("try"), "200")
}

func TestResultIsStoredUpToItsLimit(t *testing.T) {
	largest := strings.Repeat("x", 65534)
	onBothDatabases(t, func(b *bank) {
		b.returns(largest, nil)
		b.expect(b.debit("try"), `200 {"ok": "xxx`)
		b.xid += "larger"
		b.returns(largest+"x", nil)
		b.expect(b.debit("try"), `200 {"refused": "the result is too large: it has 65537 bytes`)
		b.expectEffects("")
		key := trypact.Key{Xid: b.xid, BranchID: "b", Operation: trypact.OperationTry}
		expectMessage(b.t, b.Complete(background, key, largest+"x", nil), "65537 bytes")
	})
}

func TestCallIsReadInAnyOrderOfItsFields(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		body := fmt.Sprintf(`{"payload" : {"cents": 5, "operation": "inspect"}, "metadata" : {"xid": "x"},
			"operation" : "try", "kind": "tcc", "action": "bank.debit", "branch_id": "b", "xid": %q}`, b.xid)
		b.expect(signed(body, time.Now()), `200 {"ok": {"Cents": 5}}`)
		b.expect(b.debit("confirm"), `200 {"ok": null}`)
		b.expectEffects("confirm5 try")
	})
}

func TestResultKeepsANumberThatEncodesItselfThroughAPointer(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	b.returns(struct{ Fee big.Int }{*big.NewInt(5)}, nil)
	b.expect(b.debit("try"), `200 {"ok": {"Fee":5}`)
}

func TestErrorOfExistingCodeRefusesOnlyATry(t *testing.T) {
	b, soldOut := newBank(t, trypact.PostgreSQL), errors.New("sold out")
	failure := fmt.Errorf("wrapped: %w", soldOut)
	business := func(_ context.Context, tx *sql.Tx, payload amount) error {
		return errors.Join(b.write(tx, fmt.Sprint(payload.Cents)), failure)
	}
	b.RefuseOn(soldOut, "SOLD_OUT")
	trypact.Saga(b.Participant, "bank.sell", trypact.TryOf(business), trypact.HandlerOf(business))
	sell := func(operation string) *http.Request {
		return signed(b.body("bank.sell", "saga", operation, `{"cents": 5}`), time.Now())
	}
	b.expect(sell("try"), `200 {"refused": "SOLD_OUT"}`)
	b.expectEffects("")
	b.xid, failure = b.xid+"again", errors.New("another error")
	b.expect(sell("try"), "500")
	failure = nil
	b.expect(sell("try"), `200 {"ok": null}`)
	failure = soldOut
	b.expect(sell("cancel"), "500")
	b.expectEffects("5")
}

// grpcError has the methods of grpc-go's error and status.
type grpcError uint32

func (e grpcError) Error() string         { return "rpc error" }
func (e grpcError) GRPCStatus() grpcError { return e }
func (e grpcError) Code() uint32          { return uint32(e) }

func TestFaultyHandlerLeavesNoEffectAndCanBeRetried(t *testing.T) {
	const failed, unavailable = `500 {"error": "handler_failed"`, `500 {"error": "database_un`
	const transient = `500 {"error": "participant_error"`
	faults := map[string]struct {
		cause    func(*bank, *sql.Tx) error
		response string
	}{
		"error":    {func(*bank, *sql.Tx) error { return errors.New("secret") }, failed},
		"panic":    {func(*bank, *sql.Tx) error { panic("secret") }, failed},
		"rollback": {func(_ *bank, tx *sql.Tx) error { return tx.Rollback() }, failed},
		"ignored error": {func(b *bank, tx *sql.Tx) error {
			b.abort(tx)
			b.write(tx, "late")
			return nil
		}, failed},
		"invalid statement": {func(_ *bank, tx *sql.Tx) error {
			_, err := tx.Exec("SELECT missing FROM effects")
			return err
		}, failed},
		"locked row": {func(b *bank, tx *sql.Tx) error {
			const lock = "SELECT id FROM locks WHERE id = 1 FOR UPDATE"
			other := must(open(b.t, b.dialect).Begin())
			defer other.Rollback()
			must(other.Exec(lock))
			_, err := tx.Exec(lock + " NOWAIT")
			return fmt.Errorf("wrapped: %w", err)
		}, "503"},
		"outage of another server": {func(*bank, *sql.Tx) error {
			_, err := http.Get("http://127.0.0.1:1")
			return err
		}, transient},
		"connection dropped by another server": {func(*bank, *sql.Tx) error {
			drop := func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }
			server := httptest.NewServer(http.HandlerFunc(drop))
			defer server.Close()
			_, err := http.Get(server.URL)
			return err
		}, transient},
		"gRPC UNAVAILABLE": {func(*bank, *sql.Tx) error { return errors.Join(grpcError(14)) }, transient},
		"gRPC NOT_FOUND":   {func(*bank, *sql.Tx) error { return grpcError(5) }, failed},
		"lost connection": {func(b *bank, tx *sql.Tx) error {
			tx.Exec(map[trypact.Dialect]string{
				trypact.PostgreSQL: "SELECT pg_terminate_backend(pg_backend_pid())",
				trypact.MySQL:      "KILL CONNECTION_ID()",
			}[b.dialect])
			return nil
		}, unavailable},
		"idle for too long": {func(b *bank, tx *sql.Tx) error {
			const lock = "SELECT id FROM locks WHERE id = 1 FOR UPDATE"
			must(tx.Exec(lock))
			must(tx.Exec(map[trypact.Dialect]string{
				trypact.PostgreSQL: "SET idle_in_transaction_session_timeout = 1",
				trypact.MySQL:      "SET idle_transaction_timeout = 1",
			}[b.dialect]))
			must(open(b.t, b.dialect).Exec(lock))
			return nil
		}, unavailable},
	}
	for name, fault := range faults {
		t.Run(name, func(t *testing.T) {
			onBothDatabases(t, func(b *bank) {
				healthy := b.then
				b.then = func(_ context.Context, tx *sql.Tx, _ call) (any, error) {
					return nil, fault.cause(b, tx)
				}
				b.expect(b.debit("try"), fault.response)
				b.expectEffects("")
				if !strings.Contains(b.log.String(), b.xid) {
					b.t.Error("the failure is not logged")
				}
				b.then = healthy
				b.expect(b.debit("try"), ok)
				b.expectEffects("try")
			})
		})
	}
}

// settings returns the id and the settings of the pool's only session.
func (b *bank) settings() (settings string) {
	query := `SELECT pg_backend_pid() || string_agg(setting, ' ' ORDER BY name)
		FROM pg_settings WHERE name !~ '[.]'`
	if b.dialect == trypact.MySQL {
		query = `SELECT CONCAT_WS(' ', CONNECTION_ID(), @@autocommit, @@tx_isolation,
			@@in_transaction, @@wait_timeout, @@innodb_lock_wait_timeout)`
	}
	if err := b.db.QueryRow(query).Scan(&settings); err != nil {
		b.t.Fatal(err)
	}
	return settings
}

func TestPooledConnectionKeepsItsSettings(t *testing.T) {
	outcomes := map[string]error{
		`200 {"ok"`: nil, `200 {"refused"`: trypact.Refuse("NO"), "500": errors.New("failed"),
	}
	onBothDatabases(t, func(b *bank) {
		for _, autocommit := range []string{"0", "1"} {
			if b.dialect == trypact.MySQL {
				must(b.db.Exec("SET autocommit = " + autocommit))
			}
			before := b.settings()
			for response, err := range outcomes {
				b.xid += "+"
				b.returns(nil, err)
				b.expect(b.debit("try"), response)
				if after := b.settings(); after != before {
					b.t.Fatalf("settings %q, expected %q", after, before)
				}
			}
		}
	})
}

func TestHandlerThatCommitsIsNeitherOkNorRetried(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		b.then = func(_ context.Context, tx *sql.Tx, _ call) (any, error) {
			return nil, tx.Commit()
		}
		b.expect(b.debit("try"), "500")
		b.expect(b.debit("try"), "500")
		var count int
		b.db.QueryRow("SELECT count(*) FROM effects WHERE xid = '" + b.xid + "'").Scan(&count)
		if count > 1 {
			b.t.Fatal(count)
		}
	})
}

func TestHandlerRunsOnceWhenItsOptionalQueryTimesOut(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	var failures []error
	b.then = func(_ context.Context, tx *sql.Tx, c call) (any, error) {
		must(tx.Exec("SAVEPOINT optional"))
		_, err := tx.Exec("SET LOCAL statement_timeout = 150; SELECT pg_sleep(30)")
		failures = append(failures, err)
		_, err = tx.Exec("ROLLBACK TO SAVEPOINT optional")
		return c.Payload, err
	}
	b.expect(b.debit("try"), ok)
	b.expectEffects("try")
	if len(failures) != 1 {
		t.Fatal(failures)
	}
	expectMessage(t, failures[0], "57014")
}

func TestSlowHandlerSucceedsWhenItsOptionalLockIsTaken(t *testing.T) {
	const lock = "SELECT id FROM locks WHERE id = 1 FOR UPDATE NOWAIT"
	b := newBank(t, trypact.MySQL)
	other := must(open(t, b.dialect).Begin())
	defer other.Rollback()
	must(other.Exec(lock))
	must(b.db.Exec("SET innodb_lock_wait_timeout = 1"))
	b.then = func(_ context.Context, tx *sql.Tx, c call) (any, error) {
		must(tx.Exec("DO SLEEP(1)"))
		_, err := tx.Exec(lock)
		expectMessage(t, err, "1205")
		return c.Payload, nil
	}
	b.expect(b.debit("try"), ok)
	b.expectEffects("try")
	var limit string
	must(0, b.db.QueryRow("SELECT @@innodb_lock_wait_timeout").Scan(&limit))
	expectValues(t, []string{limit}, "1")
}

// refuseAtLockedRow locks a row, and returns a Try that needs it and refuses after any error.
func (b *bank) refuseAtLockedRow() func(context.Context, *sql.Tx, call) (any, error) {
	const lock = "SELECT id FROM locks WHERE id = 1 FOR UPDATE"
	other := must(open(b.t, b.dialect).Begin())
	b.t.Cleanup(func() { other.Rollback() })
	must(other.Exec(lock))
	return func(_ context.Context, tx *sql.Tx, _ call) (any, error) {
		if _, err := tx.Exec(lock); err != nil {
			return nil, trypact.Refuse("NO")
		}
		return nil, nil
	}
}

func TestOnlyOneCallAtATimeHasAnExtendedLockLimit(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	b.db.SetMaxOpenConns(2)
	try := b.refuseAtLockedRow()
	first := b.xid
	var runs []string
	b.then = func(ctx context.Context, tx *sql.Tx, c call) (any, error) {
		if runs = append(runs, c.Xid); len(runs) == 2 {
			b.xid = first + "/meanwhile"
			b.expect(b.debit("try"), `503 {"retry"`)
		}
		return try(ctx, tx, c)
	}
	b.expect(b.debit("try"), `503 {"retry"`)
	b.xid = first + "/later"
	b.expect(b.debit("try"), `503 {"retry"`)
	if !slices.Equal(runs, []string{first, first, first + "/meanwhile", b.xid, b.xid}) {
		t.Fatal(runs)
	}
}

func TestRefusalDoesNotCountAfterTheSessionsStricterLockTimeout(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	must(b.db.Exec("SET lock_timeout = 20"))
	b.then = b.refuseAtLockedRow()
	b.expect(b.debit("try"), `503 {"retry"`)
}

func TestFailedCommitIsNotOk(t *testing.T) {
	b := newBank(t, trypact.PostgreSQL)
	b.then = func(_ context.Context, tx *sql.Tx, _ call) (any, error) {
		must(tx.Exec("CREATE TEMP TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
		must(tx.Exec("INSERT INTO once VALUES (1), (1)"))
		return nil, nil
	}
	b.expect(b.debit("try"), `500 {"error": "database_unavailable"}`)
	b.expectEffects("")
}

func TestConnectionReturnsWithItsAutocommit(t *testing.T) {
	b := newBank(t, trypact.MySQL)
	for _, before := range []int{1, 0} {
		must(b.db.Exec(fmt.Sprint("SET autocommit = ", before)))
		b.expect(b.debit("try"), ok)
		var after int
		if b.db.QueryRow("SELECT @@autocommit").Scan(&after); after != before {
			t.Fatal(before, after)
		}
	}
}

func TestHandlerOutlivesADisconnect(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		request, disconnect := context.WithCancel(context.Background())
		b.then = func(ctx context.Context, tx *sql.Tx, c call) (any, error) {
			disconnect()
			_, err := tx.ExecContext(ctx, "SELECT 1")
			return c.Payload, err
		}
		b.expect(b.debit("try").WithContext(request), ok)
		b.expectEffects("try")
	})
}

func TestHandlerCanRetryLaterAndExpire(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		b.returns(nil, trypact.RetryLater(1500*time.Millisecond))
		if after := b.expect(b.debit("try"), "503").Get("Retry-After"); after != "2" {
			b.t.Fatal(after)
		}
		b.expectEffects("")
		b.returns(trypact.Reserved{Result: 1, ExpiresAt: time.Unix(4102444800, 0)}, nil)
		b.expect(b.debit("try"), `200 {"ok": 1, "expires_at": "2100-01-01T00:00:00`)
	})
}

func TestPendingOperationIsCompletedOnce(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		b.Client.URL = "no coordinator"
		key, ctx := trypact.Key{Xid: b.xid, BranchID: "b", Operation: "try"}, context.Background()
		effect := func(tx *sql.Tx) error { return b.write(tx, "completed") }
		b.returns(nil, trypact.ErrPending)
		expectError(b.t, b.Complete(ctx, key, 1, effect), trypact.ErrCompletionTooEarly)
		b.expect(b.debit("try"), `202 {"pending": true}`)
		aborted := func(tx *sql.Tx) error { b.abort(tx); effect(tx); return nil }
		if b.Complete(ctx, key, 1, aborted) == nil {
			b.t.Fatal("an aborted completion has succeeded")
		}
		must(0, b.Complete(ctx, key, 2, effect))
		expectError(b.t, b.Complete(ctx, key, 3, effect), trypact.ErrAlreadyCompleted)
		b.expect(b.debit("try"), `200 {"ok": 2}`)
		b.expectEffects("completed try")
	})
}

func TestDeclinedTryIsUndoneByItsCancelOrElseByTheEffect(t *testing.T) {
	onBothDatabases(t, func(b *bank) {
		b.Client.URL = "no coordinator"
		decline := func() error {
			key := trypact.Key{Xid: b.xid, BranchID: "b", Operation: "try"}
			undo := func(tx *sql.Tx) error { return b.write(tx, "effect") }
			return b.Complete(context.Background(), key, trypact.Refuse("NO"), undo)
		}
		b.returns(nil, trypact.ErrPending)
		b.expect(b.debit("try"), `202 {"pending": true}`)
		must(0, decline())
		expectError(b.t, decline(), trypact.ErrAlreadyCompleted)
		b.expect(b.debit("try"), `200 {"refused": "NO"}`)
		b.expect(b.debit("cancel"), `200 {"ok": null}`)
		expectError(b.t, decline(), trypact.ErrCancelledBeforeCompletion)
		b.expectEffects("cancel0 try")

		b.xid += "/pivot"
		pivot := strings.Replace(b.body("bank.pay", "saga", "try", `{"Cents": 1}`), "{", `{"no_cancel": true,`, 1)
		b.expect(signed(pivot, time.Now()), `202 {"pending": true}`)
		must(0, decline())
		b.expectEffects("effect try")
	})
}

func expectError(t *testing.T, err, expected error) {
	t.Helper()
	if !errors.Is(err, expected) {
		t.Fatalf("error %v, expected %v", err, expected)
	}
}
