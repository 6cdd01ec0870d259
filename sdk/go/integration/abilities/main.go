// The service of tests/sdk/languages/abilities/participants.py.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"log"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"os"
	"os/signal"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

var (
	client  = &trypact.Client{URL: os.Args[1]}
	dialect = trypact.PostgreSQL
)

func insert(tx *sql.Tx, table string, row ...any) error {
	marks := make([]string, len(row))
	for i := range marks {
		if marks[i] = "?"; dialect == trypact.PostgreSQL {
			marks[i] = fmt.Sprint("$", i+1)
		}
	}
	_, err := tx.Exec("INSERT INTO "+table+" VALUES ("+strings.Join(marks, ", ")+")", row...)
	return err
}

func write(tx *sql.Tx, key trypact.Key, cents int64) error {
	return insert(tx, "effects", key.Xid, key.Operation, key.Database, cents)
}

type order struct {
	Cents     int64
	SQL, Then string
	On        trypact.Operation
	Times     int `json:",omitempty"`
}

func work(tx *sql.Tx, call trypact.Call[order]) (any, error) {
	o := call.Payload
	received := []string{call.Metadata["note"], call.TraceParent}
	result := map[string]any{"cents": o.Cents, "context": received}
	if o.On == "" {
		o.On = trypact.OperationTry
	}
	err := write(tx, call.Key, o.Cents)
	if err != nil || call.Operation != o.On || 0 < o.Times && o.Times < call.Attempt {
		return result, err
	}
	if o.SQL != "" {
		_, err = tx.Exec(o.SQL)
	}
	switch o.Then {
	case "refuse":
		return nil, trypact.Refuse("DECLINED")
	case "raise":
		return nil, errors.New("a private text")
	case "misuse", "crash":
		//lint:ignore SA1000 The library must panic.
		regexp.MustCompile("(a private text")
	case "later":
		return nil, trypact.RetryLater(time.Second)
	case "sleep":
		time.Sleep(600 * time.Millisecond)
	case "false":
		return false, nil
	case "pend with its run":
		return nil, cmp.Or(write(tx, call.Key, int64(call.RunNumber)), trypact.ErrPending)
	case "pend":
		return nil, trypact.ErrPending
	case "expire":
		return trypact.Reserved{Result: result, ExpiresAt: time.Now().Add(time.Second)}, nil
	}
	return result, err
}

var runsByXid sync.Map

func save(_ context.Context, tx *sql.Tx, call trypact.Call[*order]) (any, error) {
	defer func() { call.Payload.Cents++ }()
	runs, _ := runsByXid.LoadOrStore(call.Xid, new(atomic.Int32))
	run := int(runs.(*atomic.Int32).Add(1))
	return work(tx, trypact.Call[order]{Key: call.Key, Attempt: run, Metadata: call.Metadata, Payload: *call.Payload})
}

func place(_ *sql.Tx, call trypact.Call[any]) (any, error) {
	o := call.Payload
	branches := []trypact.Branch{
		{Action: "library.work", Payload: o, Kind: trypact.KindMessage},
		{Action: "library.work", Payload: o},
		{Action: "library.work", Payload: o},
		{Action: "library.work", Payload: o, ID: "step", Kind: trypact.KindSaga},
		{Action: "library.save", Payload: o, ID: "order", Pivot: true, After: []string{"work-3", "step"}},
		{Action: "library.work", Payload: o, ID: "work-3"},
	}
	return client.Execute(context.Background(), trypact.Request{Xid: "placed", Name: "order", Branches: branches})
}

type field[T any] struct {
	Value T      `json:"value"`
	Table string `json:"table"`
}

// echo sends a payload through the client.
func echo[P any](payload P) (echoed P, err error) {
	branches := []trypact.Branch{{Action: "python.echo", Kind: trypact.KindSaga, Payload: payload}}
	request := trypact.Request{Name: "relay", Branches: branches}
	outcome, err := client.Execute(context.Background(), request)
	if err == nil {
		err = outcome.Result("echo", &echoed)
	}
	return echoed, err
}

func store[T any](tx *sql.Tx, call trypact.Call[field[T]]) (any, error) {
	var f field[T]
	var err error
	if call.Operation == trypact.OperationTry {
		f, err = echo(call.Payload)
	} else {
		err = call.TryResult(&f)
	}
	if err == nil {
		err = insert(tx, f.Table, call.Xid, call.Operation, f.Value)
	}
	if err != nil {
		return nil, err
	}
	column := "value"
	if _, isText := any(f.Value).(string); isText {
		column = "CONCAT(value, '')" // the driver would add a time and a zone to a date
	}
	row := tx.QueryRow("SELECT " + column + " FROM " + f.Table + " WHERE xid = '" + call.Xid + "'")
	return &f, row.Scan(&f.Value)
}

func storeResult(tx *sql.Tx, call trypact.Call[field[any]]) (any, error) {
	result := call.Payload.Value
	if call.Operation == trypact.OperationTry {
		return result, nil
	}
	var read any
	if err := call.TryResult(&read); err != nil {
		return nil, err
	}
	return nil, insert(tx, call.Payload.Table, call.Xid, call.Operation, string(must(json.Marshal(read))))
}

type booking struct {
	Amount json.Number `json:"amount"`
	ID     int64       `json:"id"`
	Text   string      `json:"text"`
}

func read(tx *sql.Tx, call trypact.Call[[]string]) (any, error) {
	if call.BranchID == "order" && call.Operation == trypact.OperationTry {
		return nil, nil
	}
	for _, step := range call.Payload {
		var b booking
		err := call.ResultOf(step, &b)
		if call.Decision == trypact.DecisionCancel && errors.Is(err, trypact.ErrNoResult) {
			continue
		}
		if err != nil {
			return nil, err
		}
		text := hex.EncodeToString([]byte(b.Text))
		err = insert(tx, "received", call.Xid, call.Operation, step, b.Amount, b.ID, text)
		if err != nil {
			return nil, err
		}
	}
	return nil, nil
}

func initiate(_ *sql.Tx, call trypact.Call[booking]) (any, error) {
	ctx, after := context.Background(), []string{"echo"}
	steps := []trypact.Branch{
		{Action: "python.echo", Kind: trypact.KindSaga, Payload: call.Payload, ShareResult: true},
		{Action: "library.read", Kind: trypact.KindSaga, Payload: after, After: after},
	}
	must(client.Execute(ctx, trypact.Request{Xid: "one-shot", Name: "trip", Branches: steps}))
	trip := trypact.Request{Xid: "interactive", Name: "trip"}
	return client.Run(ctx, trip, func(ctx context.Context, tx *trypact.Transaction) error {
		for _, step := range steps {
			if err := tx.Try(ctx, step, nil); err != nil {
				return err
			}
		}
		return nil
	})
}

type added struct {
	Cents int64
	Tip   int64 `json:",omitempty"` // the default is 0
	Fee   *int64
}

func withFee(tx *sql.Tx, call trypact.Call[added]) (any, error) {
	fee := int64(1)
	if call.Payload.Fee != nil {
		fee = *call.Payload.Fee
	}
	return nil, write(tx, call.Key, call.Payload.Cents+call.Payload.Tip+fee)
}

type generated struct {
	Pend    string
	ID      int64
	Second  int64
	Stays   []stay
	Tickets []ticket
}

type ticket struct{ Seats map[int64]int }

func (t *ticket) UnmarshalJSON(data []byte) error {
	type plain ticket
	err := json.Unmarshal(data, (*plain)(t))
	if t.Seats == nil {
		t.Seats = map[int64]int{rand.Int64N(1 << 30): 1}
	}
	return err
}

type stay struct{ Arrival string }

func (s *stay) UnmarshalJSON(data []byte) error {
	var sent struct{ From string }
	err := json.Unmarshal(data, &sent)
	s.Arrival = sent.From
	return err
}

func (g *generated) UnmarshalJSON(data []byte) error {
	type plain generated
	*g = generated{ID: rand.Int64N(1 << 40), Second: time.Now().Unix()}
	return json.Unmarshal(data, (*plain)(g))
}

func withGenerated(tx *sql.Tx, call trypact.Call[generated]) (any, error) {
	sum := call.Payload.ID + call.Payload.Second
	for _, ticket := range call.Payload.Tickets {
		for seat := range ticket.Seats {
			sum += seat
		}
	}
	err := write(tx, call.Key, sum)
	if err == nil && call.Payload.Pend == string(call.Operation) {
		return nil, trypact.ErrPending
	}
	return nil, err
}

func serveGeneratedBatch(p *trypact.Participant[*sql.Tx]) {
	writeAll := func(_ context.Context, tx *sql.Tx, calls []trypact.Call[generated]) error {
		for _, call := range calls {
			if _, err := withGenerated(tx, call); err != nil {
				return err
			}
		}
		return nil
	}
	try := func(ctx context.Context, tx *sql.Tx, calls []trypact.Call[generated]) ([]trypact.Answer, error) {
		var answers []trypact.Answer
		for _, call := range calls {
			answers = append(answers, trypact.Accepted(call, nil))
		}
		return answers, writeAll(ctx, tx, calls)
	}
	trypact.BatchSaga(p, "library.generated_batch", try, writeAll)
}

type renamed struct{ Amount int64 }

func withAmount(tx *sql.Tx, call trypact.Call[renamed]) (any, error) {
	return nil, write(tx, call.Key, call.Payload.Amount)
}

func withResult(tx *sql.Tx, call trypact.Call[order]) (any, error) {
	var held renamed
	if err := call.TryResult(&held); err != nil {
		return nil, err
	}
	return nil, write(tx, call.Key, held.Amount)
}

var options = map[string][]trypact.ActionOption{
	"library.work":    {trypact.WithTopic("order.paid")},
	"library.hurried": {trypact.WithCallTimeout(300 * time.Millisecond)},
	"library.locking": {trypact.WithCallTimeout(time.Second)},
	"library.read":    {trypact.WithCallTimeout(2 * time.Second)},
}

func serve[P any](
	p *trypact.Participant[*sql.Tx], action string, handle func(*sql.Tx, trypact.Call[P]) (any, error),
) {
	try := func(_ context.Context, tx *sql.Tx, call trypact.Call[P]) (any, error) {
		return handle(tx, call)
	}
	finish := func(_ context.Context, tx *sql.Tx, call trypact.Call[P]) error {
		_, err := handle(tx, call)
		return err
	}
	trypact.TCC(p, action, try, finish, finish)
	trypact.Saga(p, action, try, finish)
	trypact.Message(p, action, finish, options[action]...)
}

func open(address string, connections int) *sql.DB {
	driver := "pgx"
	if u := must(url.Parse(address)); u.Scheme != "postgresql" {
		dialect, driver, address = trypact.MySQL, "mysql", fmt.Sprintf("%s@tcp(%s)%s", u.User, u.Host, u.Path)
		address += "?parseTime=true&time_zone=%27%2B00%3A00%27" // as in the guides
	}
	db := must(sql.Open(driver, address))
	db.SetMaxOpenConns(connections)
	return db
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func newLibrary(secret string) *trypact.Participant[*sql.Tx] {
	db := open(os.Getenv("DATABASE_URL"), 4)
	library := must(trypact.NewParticipant(db, dialect, secret))
	library.Client.URL = client.URL
	serve(library, "library.store_decimal", store[json.Number])
	serve(library, "library.store_integer", store[int64])
	serve(library, "library.store_optional", store[*int64])
	serve(library, "library.store_float", store[float64])
	serve(library, "library.store_boolean", store[bool])
	serve(library, "library.store_string", store[string])
	serve(library, "library.store_uuid", store[string])
	serve(library, "library.store_date", store[string])
	serve(library, "library.store_instant", store[time.Time])
	serve(library, "library.store_local", store[string])
	serve(library, "library.store_result", storeResult)
	serve(library, "library.generated", withGenerated)
	serveGeneratedBatch(library)
	serve(library, "library.read", read)
	serve(library, "library.initiate", initiate)
	serve(library, "library.place", place)
	trypact.LocalPivot(library, "library.save", save)
	verbs := []string{"work", "hurried", "locking"}
	if os.Args[2] == "2" {
		serve(library, "library.added", withFee)
		serve(library, "library.renamed", withAmount)
		serve(library, "library.result", withResult)
	} else {
		verbs = append(verbs, "added", "renamed", "result")
	}
	for _, verb := range verbs {
		serve(library, "library."+verb, work)
	}
	return library
}

func serveLibrary(library *trypact.Participant[*sql.Tx]) {
	http.Handle("/library", library)
	http.HandleFunc("/complete", func(w http.ResponseWriter, r *http.Request) {
		operation := trypact.Operation(r.FormValue("operation"))
		key := trypact.Key{Xid: r.FormValue("xid"), BranchID: "work", Operation: operation}
		key.RunNumber, _ = strconv.Atoi(r.FormValue("run"))
		var result any
		if reason := r.FormValue("refuse"); reason != "" {
			result = trypact.Refuse(reason)
		}
		var effect func(*sql.Tx) error
		if r.FormValue("undo") != "" {
			effect = func(*sql.Tx) error { return nil }
		}
		if statement := r.FormValue("sql"); statement != "" {
			effect = func(tx *sql.Tx) error { _, err := tx.Exec(statement); return err }
		}
		err := library.Complete(r.Context(), key, result, effect)
		name, isKnown := map[error]string{
			nil:                                  "null",
			trypact.ErrCompletionTooEarly:        `"CompletionTooEarly"`,
			trypact.ErrAlreadyCompleted:          `"AlreadyCompleted"`,
			trypact.ErrCancelledBeforeCompletion: `"Cancelled"`,
		}[err]
		if !isKnown {
			name = fmt.Sprintf("%q", err)
		}
		fmt.Fprint(w, name)
	})
}

func serveBank(secret string) {
	var databases trypact.Databases[*sql.Tx]
	var moved sync.Map
	database := func(_ context.Context, call trypact.Call[order]) (string, error) {
		if name, isMoved := moved.Load(call.Metadata["tenant"]); isMoved {
			return name.(string), nil
		}
		return call.Metadata["tenant"], nil
	}
	bank := must(trypact.NewParticipantOf(&databases, database, secret))
	serve(bank, "bank.debit", work)
	trypact.LocalPivot(bank, "bank.save", save)
	http.Handle("/trypact", bank)
	http.HandleFunc("/add", func(w http.ResponseWriter, r *http.Request) {
		transactions := trypact.SQLTransactions(open(r.FormValue("url"), 2), dialect)
		fmt.Fprint(w, must("null", databases.Set(r.FormValue("name"), transactions)))
	})
	http.HandleFunc("/move", func(w http.ResponseWriter, r *http.Request) {
		moved.Store(r.FormValue("tenant"), r.FormValue("name"))
		fmt.Fprint(w, "null")
	})
}

// serveAsInstance returns after SIGTERM, when the running calls have finished.
func serveAsInstance(library *trypact.Participant[*sql.Tx], listener net.Listener, url string) error {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	http.Handle("/trypact", library)
	server := &http.Server{}
	go server.Serve(listener)
	return errors.Join(library.Register(ctx, url), server.Shutdown(context.Background()))
}

func main() {
	secret := os.Getenv("TRYPACT_SIGNING_SECRET")
	library := newLibrary(secret)
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT")))
	log.Print("listening on ", listener.Addr())
	if url := os.Getenv("INSTANCE_URL"); url != "" {
		must(0, serveAsInstance(library, listener, url))
		return
	}
	serveLibrary(library)
	serveBank(secret)
	log.Fatal(http.Serve(listener, nil))
}
