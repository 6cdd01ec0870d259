package integration

import (
	"context"
	"database/sql"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"trypact.example/trypact"
)

const (
	alone    = "null"
	done     = `{"ok": null}`
	firstRow = "SELECT id FROM locks WHERE id = 1 FOR UPDATE"
)

type answers = []trypact.Answer

// batchBank serves bank.all, whose Try reverses its calls and refuses negative amounts after their writes.
type batchBank struct {
	*bank
	kind      string
	timeoutMs int
	// Runs at the end of each handler.
	finally func(*batchRun)
}

// batchRun has the arguments of a handler, and what it will return.
type batchRun struct {
	*batchBank
	ctx     context.Context
	tx      *sql.Tx
	calls   []call
	answers answers
	err     error
}

func newBatchBank(plain *bank) *batchBank {
	b := &batchBank{bank: plain, kind: "tcc", timeoutMs: 30_000, finally: func(*batchRun) {}}
	b.serve(b.Participant)
	return b
}

func withBatches(t *testing.T, test func(*batchBank)) {
	onBothDatabases(t, func(b *bank) { test(newBatchBank(b)) })
}

func (b *batchBank) serve(p *trypact.Participant[*sql.Tx]) {
	p.Logger, b.Participant = b.Logger, p
	try := func(ctx context.Context, tx *sql.Tx, calls []call) (answers, error) {
		slices.Reverse(calls)
		run := batchRun{batchBank: b, ctx: ctx, tx: tx, calls: calls}
		for _, c := range calls {
			must(0, b.write(tx, fmt.Sprint(c.Operation, c.Payload.Cents)))
			if c.Payload.Cents < 0 {
				run.answers = append(run.answers, trypact.Refused(c, "NÖ"))
				continue
			}
			run.answers = append(run.answers, trypact.Accepted(c, c.Payload.Cents))
		}
		b.finally(&run)
		return run.answers, run.err
	}
	finish := func(ctx context.Context, tx *sql.Tx, calls []call) error {
		_, err := try(ctx, tx, calls)
		return err
	}
	trypact.BatchTCC(p, "bank.all", try, finish, finish)
	trypact.BatchSaga(p, "bank.all", try, finish)
	trypact.BatchMessage(p, "bank.all", finish)
}

// calls returns a call for each amount, which is also the id of its branch.
func (b *batchBank) calls(operation string, amounts ...any) (bodies []string) {
	for _, cents := range amounts {
		body := b.body("bank.all", b.kind, operation, fmt.Sprintf(`{"cents": %v}`, cents))
		bodies = append(bodies, with(body, `"branch_id": "%v", "timeout_ms": %d`, cents, b.timeoutMs))
	}
	return bodies
}

// with adds or replaces fields of a call.
func with(body, fields string, values ...any) string {
	return strings.TrimSuffix(body, "}") + ", " + fmt.Sprintf(fields, values...) + "}"
}

func sequence(records ...string) string { return "\x1e" + strings.Join(records, "\n\x1e") + "\n" }

func batchOf(calls ...string) *http.Request { return signed(sequence(calls...), time.Now()) }

// expectAnswers sends a batch. It retries one that a stalled machine has made so slow that it may
// have had a lock timeout, because the library rolls such a batch back.
func (b *batchBank) expectAnswers(calls []string, expected ...string) {
	b.t.Helper()
	unanswered := sequence(slices.Repeat([]string{alone}, len(calls))...)
	for attempt := 1; ; attempt++ {
		w, sent := httptest.NewRecorder(), time.Now()
		b.ServeHTTP(w, batchOf(calls...))
		if w.Code == http.StatusOK && w.Body.String() == sequence(expected...) {
			expectValues(b.t, w.Header().Values("Content-Type"), "application/json-seq")
			return
		}
		if w.Body.String() != unanswered || time.Since(sent) < 90*time.Millisecond || attempt == 5 {
			b.t.Fatalf("response %d %q, expected %q; log: %s", w.Code, w.Body, expected, &b.log)
		}
		b.log.Reset()
	}
}

func (b *batchBank) try(cents int) *http.Request { return signed(b.calls("try", cents)[0], time.Now()) }

func TestBatchGivesEachCallItsOwnAnswerOnce(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		settings := b.settings()
		b.expectAnswers(b.calls("try", 1, -2, 0.5, 3), `{"ok": 1}`, `{"refused": "NÖ"}`, alone, `{"ok": 3}`)
		b.expectAnswers(b.calls("try", 1, -2), alone, alone)
		if b.dialect == trypact.PostgreSQL { // MySQL claims all calls or none
			b.expectAnswers(b.calls("try", 3, 4), alone, `{"ok": 4}`)
		}
		b.expect(b.try(4), `200 {"ok": 4}`)
		b.finally = func(r *batchRun) {
			for _, c := range r.calls {
				var tried int64
				if r.err = c.TryResult(&tried); tried != c.Payload.Cents {
					b.t.Error(c.BranchID, tried, r.err)
				}
			}
		}
		expectValues(b.t, b.expect(b.try(1), `200 {"ok": 1}`).Values("trypact-batch"), "any")
		b.expect(b.try(-2), `200 {"refused": "NÖ"}`)
		b.expectAnswers(b.calls("confirm", 1, 3), done, done)
		b.expectAnswers(b.calls("cancel", 1, -2, 5), alone, alone, alone)
		b.expectEffects("confirm1 confirm3 try1 try3 try4")
		if b.log.Len() > 0 || b.settings() != settings {
			b.t.Error(&b.log, b.settings())
		}
	})
}

func TestBatchServesSagasMessagesAndNotices(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		b.kind = "saga"
		b.expectAnswers(b.calls("try", 1, 2), `{"ok": 1}`, `{"ok": 2}`)
		b.expectAnswers(b.calls("cancel", 1, 2), done, done)
		b.kind = "message"
		b.expectAnswers(b.calls("deliver", 3, 4), done, done)
		b.kind = "notice"
		b.expectAnswers(b.calls("deliver", 5, 6), done, done)
		b.finally = func(r *batchRun) { r.err = trypact.Refuse("NO") }
		b.expectAnswers(b.calls("deliver", 7, 8), alone, alone)
		b.expectEffects("cancel1 cancel2 deliver3 deliver4 deliver5 deliver6 try1 try2")
	})
}

func TestCallOfABatchHasItsOwnTraceResultsExpiryAndCallbacks(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		var seen []string
		b.finally = func(r *batchRun) {
			r.answers = nil
			for _, c := range r.calls {
				var shared int
				must(0, c.ResultOf("a", &shared))
				result := trypact.Reserved{Result: shared, ExpiresAt: time.Unix(4102444800, 0)}
				r.answers = append(r.answers, trypact.Accepted(c, result))
				c.AfterTransaction(func() {
					b.expectEffects("try1 try2")
					seen = append(seen, c.TraceParent)
				})
			}
		}
		calls := b.calls("try", 1, 2)
		for i := range calls {
			calls[i] = with(calls[i], `"trace_parent": "t%d", "shared_results": [{"branch_id": "a", "result": "%d"}]`, i, i)
		}
		const expiry = `, "expires_at": "2100-01-01T00:00:00.000000Z"}`
		b.expectAnswers(calls, `{"ok": 0`+expiry, `{"ok": 1`+expiry)
		expectValues(b.t, seen, "t0", "t1")
	})
}

func TestBatchLeavesUnusualCallsAlone(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		for _, field := range []string{
			`"replay": {}`, `"rehearsal": true`, `"slow_commit": true`, `"not_after": "2020-01-01T00:00:00Z"`,
			`"action": "bank.debit"`, `"action": "bank.none"`, `"database": "none"`, `"fence_id": "other"`,
		} {
			calls := b.calls("try", 1, 2)
			b.expectAnswers([]string{with(calls[0], "%s", field), with(calls[1], "%s", field)}, alone, alone)
		}
		b.expectEffects("")
		expectValues(b.t, b.expect(b.debit("try"), ok).Values("trypact-batch"))
	})
}

func TestParticipantRejectsAnInvalidBatch(t *testing.T) {
	b := newBatchBank(newBank(t, trypact.PostgreSQL))
	var calls []string
	for cents := range 33 {
		calls = append(calls, b.calls("try", cents)...)
	}
	for _, forged := range []*http.Request{batchOf(calls[:2]...), batchOf("{")} {
		forged.Header.Set("webhook-id", "other")
		b.expect(forged, "401")
	}
	for _, field := range []string{
		`"action": "other.all"`, `"kind": "saga"`, `"operation": "cancel"`, `"database": "other"`,
		`"fence_id": "other"`, `"timeout_ms": 5`, `"branch_id": "0"`, "no JSON",
	} {
		b.expect(batchOf(calls[0], with(calls[1], "%s", field)), "400")
	}
	b.expect(batchOf(calls[0]), "400")
	b.expect(batchOf(calls...), "400")
	calls = calls[:32]
	calls[0] += strings.Repeat(" ", 256<<10-len(sequence(calls...)))
	b.expect(signed(sequence(calls...)+" ", time.Now()), "400")
	b.expectEffects("")
	b.expect(batchOf(calls...), "200"+sequence(`{"ok": 0}`, `{"ok": 1}`))
}

func (r *batchRun) accept(result any) { r.answers[0] = trypact.Accepted(r.calls[0], result) }

func (r *batchRun) refuse() { r.answers[0] = trypact.Refused(r.calls[0], "NO") }

func (r *batchRun) refuseAfterLockTimeout() {
	other := must(open(r.t, r.dialect).Begin())
	defer other.Rollback()
	must(other.Exec(firstRow))
	must(r.tx.Exec("SAVEPOINT own"))
	r.tx.Exec(firstRow)
	must(r.tx.Exec("ROLLBACK TO SAVEPOINT own"))
	must(0, r.write(r.tx, "next call"))
	r.refuse()
}

func TestBatchRollsBackWhateverIsUnusual(t *testing.T) {
	const failed, refused = `500 {"error": "handler_failed"`, `200 {"refused"`
	for name, fault := range map[string]struct {
		cause func(*batchRun)
		alone string // the response to a single call with this fault, or empty to omit the fault
	}{
		"error":                {func(r *batchRun) { r.err = errors.New("broken") }, failed},
		"panic":                {func(*batchRun) { panic("broken") }, failed},
		"Goexit":               {func(*batchRun) { runtime.Goexit() }, ""},
		"refusal as error":     {func(r *batchRun) { r.err = trypact.Refuse("NO") }, refused},
		"refusal as result":    {func(r *batchRun) { r.accept(trypact.Refuse("NO")) }, refused},
		"RefuseOn":             {func(r *batchRun) { r.err = sql.ErrNoRows }, refused},
		"pending":              {func(r *batchRun) { r.err = trypact.ErrPending }, "202"},
		"retry later":          {func(r *batchRun) { r.err = trypact.RetryLater(time.Second) }, "503"},
		"no answers":           {func(r *batchRun) { r.answers = nil }, failed},
		"empty answer":         {func(r *batchRun) { r.answers[0] = trypact.Answer{} }, failed},
		"second answer":        {func(r *batchRun) { r.answers = append(r.answers, r.answers[0]) }, failed},
		"false":                {func(r *batchRun) { r.accept(false) }, failed},
		"large result":         {func(r *batchRun) { r.accept(strings.Repeat("x", 65535)) }, refused},
		"rollback":             {func(r *batchRun) { r.tx.Exec("ROLLBACK") }, failed},
		"ignored deadlock":     {func(r *batchRun) { r.abort(r.tx); r.write(r.tx, "late"); r.refuse() }, ""},
		"ignored lock timeout": {(*batchRun).refuseAfterLockTimeout, ""},
	} {
		t.Run(name, func(t *testing.T) {
			withBatches(t, func(b *batchBank) {
				b.RefuseOn(sql.ErrNoRows, "GONE")
				var ended []string
				b.finally = func(r *batchRun) {
					r.calls[0].AfterTransaction(func() { ended = append(ended, "ended") })
					fault.cause(r)
				}
				b.expectAnswers(b.calls("try", 1, 2), alone, alone)
				b.expectEffects("")
				expectValues(b.t, ended, "ended")
				expectMessage(b.t, errors.New(b.log.String()), "its calls run alone")
				if fault.alone != "" {
					b.expect(b.try(1), fault.alone)
				}
				b.finally = func(*batchRun) {}
				b.expect(b.try(2), `200 {"ok": 2}`)
			})
		})
	}
}

func TestMySQLRunsNoBatchAfterALongLockWaitHasFailed(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		outsider := must(open(b.t, b.dialect).Begin())
		defer outsider.Rollback()
		must(outsider.Exec(firstRow))
		b.finally = func(r *batchRun) { _, r.err = r.tx.Exec(firstRow) }
		b.ServeHTTP(httptest.NewRecorder(), signed(with(b.calls("try", 1)[0], `"timeout_ms": 1`), time.Now()))
		b.finally = func(*batchRun) {}

		if b.dialect == trypact.MySQL {
			b.expectAnswers(b.calls("try", 2, 3), alone, alone)
		} else {
			b.expectAnswers(b.calls("try", 2, 3), `{"ok": 2}`, `{"ok": 3}`)
		}
		b.expect(b.try(2), `200 {"ok": 2}`)
	})
}

func TestBatchStoresNoRefusalAfterAFailedStatementOrARollback(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		for _, statement := range []string{"INSERT INTO locks SELECT * FROM locks WHERE id = 1", "ROLLBACK"} {
			b.finally = func(r *batchRun) {
				r.tx.Exec(statement)
				r.tx.Exec(firstRow) // a later statement clears the session's last error
			}
			b.expectAnswers(b.calls("try", -1, -2), alone, alone)
			b.expectEffects("")
		}
	})
}

func TestRerunOfABatchHasFreshCallsAndFollowsTheCallbacksOfTheFirstRun(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		var seen []string
		b.finally = func(r *batchRun) {
			if len(r.calls) == 2 {
				seen = nil // expectAnswers may send the batch again
			}
			accepted := r.calls[0]
			seen = append(seen, fmt.Sprint(len(r.calls), accepted.Metadata))
			clear(accepted.Metadata)
			accepted.AfterTransaction(func() { seen = append(seen, "ended") })
		}
		calls := b.calls("try", -1, 2)
		calls[1] = with(calls[1], `"metadata": {"user": "ada"}`)
		b.expectAnswers(calls, `{"refused": "NÖ"}`, `{"ok": 2}`)
		expectValues(b.t, seen, "2 map[user:ada]", "ended", "1 map[user:ada]", "ended")
		b.expectEffects("try2")
	})
}

func TestBatchStoresSeveralRefusalsOnlyIfTheDatabaseCountsNoWrite(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		var sizes []int
		var statement string
		try := func(_ context.Context, tx *sql.Tx, calls []call) (refusals answers, err error) {
			sizes = append(sizes, len(calls))
			for _, c := range calls {
				refusals = append(refusals, trypact.Refused(c, "no"))
			}
			_, err = tx.Exec(statement)
			return refusals, err
		}
		trypact.BatchSaga(b.Participant, "bank.none", try, nil)
		send := func(first int, answer string) {
			calls := b.calls("try", first, first+1)
			for i := range calls {
				calls[i] = with(calls[i], `"action": "bank.none", "kind": "saga"`)
			}
			sizes = nil
			b.expectAnswers(calls, answer, answer)
		}
		statement = firstRow
		// The second batch needs no rerun, unless expectAnswers has to send it again.
		for first := 0; len(sizes) != 1; first += 2 {
			if first == 20 {
				t.Fatalf("each sold-out batch has the runs %v", sizes)
			}
			send(first, `{"refused": "no"}`)
		}
		statement = "INSERT INTO locks (id) VALUES (77)"
		send(100, alone)
		if b.dialect == trypact.PostgreSQL {
			statement = "SET LOCAL track_counts = off"
			send(200, alone)
		}
	})
}

func TestBatchStoresNoRefusalUnlessItsRerunSucceeds(t *testing.T) {
	sendAfterRollback := func(operation string, cents int) func(*batchRun) {
		return func(r *batchRun) {
			request := signed(r.batchBank.calls(operation, cents)[0], time.Now())
			r.calls[0].AfterTransaction(func() { r.expect(request, "200") })
		}
	}
	const firstRun, rerun = 3, 2 // their numbers of calls
	for name, fault := range map[string]struct {
		in      int
		cause   func(*batchRun)
		effects string
	}{
		"error":     {rerun, func(r *batchRun) { r.err = errors.New("broken") }, ""},
		"refusal":   {rerun, (*batchRun).refuse, ""},
		"cancel":    {firstRun, sendAfterRollback("cancel", 1), ""},
		"duplicate": {firstRun, sendAfterRollback("try", 1), "try1"},
	} {
		t.Run(name, func(t *testing.T) {
			withBatches(t, func(b *batchBank) {
				b.finally = func(r *batchRun) {
					if len(r.calls) == fault.in {
						fault.cause(r)
					}
				}
				b.expectAnswers(b.calls("try", 1, 2, -3), alone, alone, alone)
				b.expectEffects(fault.effects)
				b.finally = func(r *batchRun) { r.accept(0) }
				b.expect(b.try(-3), `200 {"ok": 0}`)
			})
		})
	}
}

func TestBatchHandlerThatCommitsIsNeitherOkNorRetried(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		b.kind = "message" // without results, so that no row is written after the handler
		b.finally = func(r *batchRun) { r.tx.Exec("COMMIT") }
		calls := b.calls("deliver", 1, 2)
		b.expectAnswers(calls, alone, alone)
		b.expect(signed(calls[0], time.Now()), "500")
		// MySQL cannot prevent the commit.
		b.expectEffects(map[trypact.Dialect]string{trypact.MySQL: "deliver1 deliver2"}[b.dialect])
	})
}

func TestBatchWhoseCommitFailsHasNoAnswers(t *testing.T) {
	b := newBatchBank(newBank(t, trypact.PostgreSQL))
	b.finally = func(r *batchRun) {
		must(r.tx.Exec("CREATE TEMP TABLE once (n int UNIQUE DEFERRABLE INITIALLY DEFERRED)"))
		must(r.tx.Exec("INSERT INTO once VALUES (1), (1)"))
	}
	b.expectAnswers(b.calls("try", 1, 2), alone, alone)
	b.expectEffects("")
}

func TestBatchOfATenantHasEqualMetadataAndEvidenceOfItsCommit(t *testing.T) {
	withBatches(t, func(b *batchBank) {
		var tenants trypact.Databases[*sql.Tx]
		var seen trypact.Envelope
		end := (*sql.Tx).Commit
		if b.dialect == trypact.MySQL {
			must(b.db.Exec("SET autocommit = 0"))
		}
		tenants.Set("acme", func(_ context.Context, c trypact.Envelope, work trypact.Work[*sql.Tx]) error {
			seen = c
			tx := must(b.db.Begin())
			defer tx.Rollback()
			if err := work(tx, trypact.ConnOf(b.dialect, tx.QueryRowContext)); err != nil {
				return err
			}
			return end(tx)
		})
		database := func(context.Context, call) (string, error) { return "acme", nil }
		b.serve(must(trypact.NewParticipantOf(&tenants, database, variable(t, "SECRET"))))
		try := func(cents int, user string) string {
			return with(b.calls("try", cents)[0], `"database": "acme", "metadata": {"user": %q}`, user)
		}
		expectValues(b.t, b.expect(b.try(1), `200 {"database"`).Values("trypact-batch"))
		b.expectAnswers([]string{try(1, "ada"), try(2, "bob")}, alone, alone)
		b.expectAnswers([]string{try(1, "ada"), try(2, "ada")}, `{"ok": 1}`, `{"ok": 2}`)
		expectValues(b.t, []string{seen.Metadata["user"], seen.Xid + seen.BranchID + string(seen.Payload)}, "ada", "")

		// The commit is lost, and a duplicate of the first call precedes the check.
		end = func(tx *sql.Tx) error {
			tx.Rollback()
			end = (*sql.Tx).Commit
			header := b.expect(signed(try(3, "ada"), time.Now()), `200 {"ok": 3}`)
			expectValues(b.t, header.Values("trypact-batch"), "same-metadata")
			return nil
		}
		b.expectAnswers([]string{try(3, "ada"), try(4, "ada")}, alone, alone)
		b.expectEffects("try1 try2 try3")
	})
}

// expectFreeRows sends a batch whose handler hangs, and then its calls to another instance. It
// retries the batch with a longer limit if a slow machine has not reached the handler.
func (b *batchBank) expectFreeRows(hanging http.Handler, reached chan bool) {
	for b.timeoutMs = 100; len(reached) == 0; b.timeoutMs *= 2 {
		w := httptest.NewRecorder()
		hanging.ServeHTTP(w, batchOf(b.calls("try", 1, 2)...))
		if w.Body.String() != sequence(alone, alone) || b.timeoutMs > 30_000 {
			b.t.Fatal(w.Body, b.timeoutMs)
		}
	}
	other := newBatchBank(newBank(b.t, b.dialect))
	other.xid = b.xid
	other.expect(other.try(1), `200 {"ok": 1}`)
	other.expect(other.try(2), `200 {"ok": 2}`)
	other.expectEffects("try1 try2")
}

func TestBatchReleasesItsRowsAtItsTimeLimit(t *testing.T) {
	slow := map[trypact.Dialect]string{trypact.PostgreSQL: "SELECT pg_sleep(60)", trypact.MySQL: "DO SLEEP(60)"}
	for name, hang := range map[string]func(*batchRun){
		"in the handler":             func(*batchRun) {},
		"in a statement":             func(r *batchRun) { r.tx.ExecContext(r.ctx, slow[r.dialect]) },
		"in a statement without ctx": func(r *batchRun) { r.tx.Exec(slow[r.dialect]) },
	} {
		t.Run(name, func(t *testing.T) {
			withBatches(t, func(b *batchBank) {
				b.db.SetMaxOpenConns(10)
				reached, ended := make(chan bool, 10), make(chan bool, 10)
				asleep, wake := context.WithCancel(background)
				defer wake()
				b.finally = func(r *batchRun) {
					r.calls[0].AfterTransaction(func() { ended <- true })
					reached <- true
					hang(r)
					<-asleep.Done()
					r.write(r.tx, "late")
				}
				b.expectFreeRows(b, reached)
				wake()
				<-ended
				b.expectEffects("try1 try2")
			})
		})
	}
}

func TestBatchOnPgxCommitsOrReleasesItsRowsAtItsTimeLimit(t *testing.T) {
	b := newBatchBank(newBank(t, trypact.PostgreSQL))
	pool := must(pgxpool.New(background, variable(t, "POSTGRES_URL")))
	t.Cleanup(pool.Close)
	p := must(trypact.NewParticipantWith(func(ctx context.Context, _ trypact.Envelope, work trypact.Work[pgx.Tx]) error {
		return pgx.BeginFunc(ctx, pool, func(tx pgx.Tx) error { return work(tx, trypact.ConnOf(b.dialect, tx.QueryRow)) })
	}, variable(t, "SECRET")))
	reached := make(chan bool, 10)
	hang := func(context.Context, pgx.Tx, []call) (answers, error) {
		reached <- true
		<-t.Context().Done()
		return nil, nil
	}
	confirm := func(ctx context.Context, tx pgx.Tx, _ []call) error {
		_, err := tx.Exec(ctx, "INSERT INTO effects VALUES ($1, 'confirms')", b.xid)
		return err
	}
	trypact.BatchTCC(p, "bank.all", hang, confirm, nil)
	confirms := batchOf(b.calls("confirm", 1, 2)...)
	b.expectFreeRows(p, reached)
	w := httptest.NewRecorder()
	p.ServeHTTP(w, confirms)
	expectValues(t, []string{w.Body.String()}, sequence(done, done))
	b.expectEffects("confirms try1 try2")
}
