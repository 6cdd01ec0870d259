// Runs the scripts of tests/sdk/languages/abilities/initiators.py, which describes them.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"io"
	"log"
	"net"
	"net/http"
	"os"
	"regexp"
	"strings"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

type step struct {
	Do, URL, ID, Via, Participant string
	Branch                        branch
	Steps                         json.RawMessage
	Basket                        int
	Ignore, Outside, Copy         bool
	Optional, Thread, Foreign     bool
}

type branch struct {
	trypact.Branch
	DelayMs int64 `json:"delay_ms"`
}

type script struct {
	Key, Get, Cancel, Reason, Undeliver, Read string
	Start                                     struct {
		trypact.Request
		TimeoutMs int64 `json:"timeout_ms"`
	}
	Steps, After json.RawMessage
}

var (
	client = trypact.NewClient()
	db     = must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
)

func initiate(r *http.Request, s script) (result any, err error) {
	ctx := r.Context()
	if s.Get != "" {
		found := must(client.Get(ctx, s.Get))
		return []any{found.Decision, found.Reason}, nil
	}
	if s.Cancel != "" {
		cancelled, err := client.Cancel(ctx, s.Cancel, s.Reason)
		if err != nil {
			return nil, err
		}
		return []any{cancelled.Decision, cancelled.Reason}, nil
	}
	if s.Undeliver != "" {
		isCancelled, err := client.CancelDelivery(ctx, s.Key, s.Undeliver)
		return []any{isCancelled}, err
	}
	request := s.Start.Request
	request.Timeout = time.Duration(s.Start.TimeoutMs) * time.Millisecond
	request.TraceParent = r.Header.Get("traceparent")
	if s.Read != "" {
		request.Xid = s.Key
		outcome, err := client.Start(ctx, request)
		if err != nil {
			return nil, err
		}
		err = outcome.Result(s.Read, &result)
		return []any{outcome.Decision, outcome.State, result}, err
	}
	if request.Xid, err = client.Attempt(ctx, s.Key); err != nil {
		return nil, err
	}
	if request.Branches != nil {
		_, err = client.Execute(ctx, request)
		return nil, err
	}
	_, err = client.Run(ctx, request, func(ctx context.Context, tx *trypact.Transaction) error {
		result, err = perform(ctx, &tx.ActiveTransaction, tx, s.Steps)
		return err
	})
	if err == nil {
		_, err = perform(ctx, nil, nil, s.After)
	}
	return result, err
}

// keyed sends a request with an idempotency key in parts, and responds with its HTTP status.
func keyed(w http.ResponseWriter, r *http.Request) {
	var s keyedScript
	must(0, json.NewDecoder(r.Body).Decode(&s))
	xid, err := s.run(r.Context())
	if err != nil {
		log.Print(err)
		xid = ""
	}
	status, reason := trypact.HTTPStatus(err)
	json.NewEncoder(w).Encode(map[string]any{"xid": xid, "status": status, "reason": reason})
}

type keyedScript struct {
	Call, Xid string
	Key       []string
	Branches  []keyedBranch
}

type keyedBranch struct {
	trypact.Branch
	RetryForMs int64 `json:"retry_for_ms"`
}

func (s keyedScript) run(ctx context.Context) (xid string, err error) {
	request := trypact.Request{Name: "checkout", Key: s.Key, Xid: s.Xid, Timeout: 10 * time.Minute}
	var branches []trypact.Branch
	for _, each := range s.Branches {
		each.RetryFor = time.Duration(each.RetryForMs) * time.Millisecond
		branches = append(branches, each.Branch)
	}
	var outcome *trypact.Outcome
	switch s.Call {
	case "execute":
		request.Branches = branches
		outcome, err = client.Execute(ctx, request)
	case "start":
		request.Branches = branches
		outcome, err = client.Start(ctx, request)
	case "run":
		request.Requires = []string{}
		outcome, err = client.Run(ctx, request, func(ctx context.Context, tx *trypact.Transaction) error {
			for _, each := range branches {
				if err := tx.Try(ctx, each, nil); err != nil {
					return err
				}
			}
			return nil
		})
	default:
		return s.runOnXid(ctx)
	}
	if err != nil {
		return "", err
	}
	return outcome.Xid, nil
}

func (s keyedScript) runOnXid(ctx context.Context) (string, error) {
	xid, err := trypact.XidOf(s.Key...)
	switch {
	case err != nil:
	case s.Call == "get":
		_, err = client.Get(ctx, xid)
	case s.Call == "cancel":
		_, err = client.Cancel(ctx, xid, "withdrawn")
	default:
		err = client.Extend(ctx, xid, 24*time.Hour)
	}
	return xid, err
}

func join(r *http.Request, s script) (result any, err error) {
	err = client.Join(r, func(ctx context.Context, tx *trypact.ActiveTransaction) error {
		result, err = perform(ctx, tx, nil, s.Steps)
		return err
	})
	return result, err
}

func perform(
	ctx context.Context, tx *trypact.ActiveTransaction, own *trypact.Transaction, list []byte,
) ([]any, error) {
	var steps []step
	_ = json.Unmarshal(list, &steps) // the list may be missing
	results := make([]any, len(steps))
	for index, s := range steps {
		var err error
		switch s.Do {
		case "try":
			err = tx.Try(ctx, s.Branch.Branch, &results[index])
		case "send":
			payload := s.Branch.Payload
			s.Branch.Payload = &payload
			s.Branch.Delay = time.Duration(s.Branch.DelayMs) * time.Millisecond
			err = own.Send(ctx, s.Branch.Branch)
			payload = "changed later"
		case "call":
			results[index], err = call(ctx, s)
		case "require":
			err = tx.Require(s.Participant)
		case "nest":
			run := client.Execute
			if s.Via == "start" {
				run = client.Start
			}
			_, err = run(ctx, trypact.Request{Name: "inner", Branches: []trypact.Branch{s.Branch.Branch}})
		case "order":
			err = order(ctx, tx.Xid, s)
		case "pause":
			must(http.Get(s.URL)).Body.Close()
		case "fail":
			err = errors.New("the script has failed")
		}
		if err != nil && !s.Ignore {
			return nil, err
		}
	}
	return results, nil
}

// incomingHeader is the context key of the headers of the service's own request.
type incomingHeader struct{}

var uncopiedHeader = regexp.MustCompile(
	`(?i)^(host|connection|content-.*|transfer-encoding|accept-encoding|upgrade|http2-settings|expect)$`)

func copyHeaders(from, to http.Header) {
	for name, values := range from {
		if !uncopiedHeader.MatchString(name) {
			to[name] = values
		}
	}
}

// send is the guide's function for a client without trypact.NewTransport.
func send(client *http.Client, request *http.Request) (status int, body []byte, err error) {
	call, err := trypact.BeginCall(request.Context(), request.Method+" "+request.URL.Path)
	if err != nil {
		return 0, nil, err
	}
	if err := call.WriteHeaders(request.Header); err != nil {
		return 0, nil, err
	}
	response, err := client.Do(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	if body, err = io.ReadAll(response.Body); err != nil {
		return 0, nil, err
	}
	call.SetStatus(response.StatusCode)
	return response.StatusCode, body, nil
}

func sendWithTransport(request *http.Request, isForeign bool) (status int, body []byte, err error) {
	service := "http://" + request.URL.Host
	if isForeign {
		service = "http://other.invalid"
	}
	services := &http.Client{Transport: must(trypact.NewTransport(nil, service))}
	response, err := services.Do(request)
	if err != nil {
		return 0, nil, err
	}
	defer response.Body.Close()
	body, err = io.ReadAll(response.Body)
	return response.StatusCode, body, err
}

func call(ctx context.Context, s step) (json.RawMessage, error) {
	if s.Thread {
		ctx = context.WithValue(context.Background(), incomingHeader{}, ctx.Value(incomingHeader{}))
	}
	if s.Optional {
		ctx = trypact.Optional(ctx)
	}
	if s.Outside {
		ctx = trypact.Outside(ctx)
	}
	if s.ID != "" {
		ctx = trypact.WithCallID(ctx, s.ID)
	}
	body := bytes.NewReader(must(json.Marshal(map[string]any{"steps": s.Steps})))
	request := must(http.NewRequestWithContext(ctx, "POST", s.URL, body))
	request.Header.Set("Content-Type", "application/json")
	if s.Copy {
		copyHeaders(ctx.Value(incomingHeader{}).(http.Header), request.Header)
	}
	var status int
	var answer []byte
	var err error
	if s.Via == "entry" {
		status, answer, err = send(http.DefaultClient, request)
	} else {
		status, answer, err = sendWithTransport(request, s.Foreign)
	}
	if err != nil || status != http.StatusOK {
		return nil, errors.Join(err, errors.New(string(answer)))
	}
	return answer, nil
}

const lockBasket = "SELECT FROM baskets WHERE id = $1 FOR UPDATE"

func order(ctx context.Context, xid string, s step) error {
	local := must(db.BeginTx(ctx, nil))
	defer local.Rollback()
	must(local.Exec(lockBasket, s.Basket))
	if must(client.Get(ctx, xid)).Decision != trypact.DecisionCancel {
		must(local.Exec("INSERT INTO orders VALUES ($1, 'pending') ON CONFLICT DO NOTHING", xid))
	}
	must(perform(ctx, nil, nil, s.Steps))
	return local.Commit()
}

func settle(_ context.Context, tx *sql.Tx, call trypact.Call[int]) error {
	must(tx.Exec(lockBasket, call.Payload))
	_, err := tx.Exec("UPDATE orders SET status = $1 WHERE xid = $2", call.Decision, call.Xid)
	return err
}

func relay(ctx context.Context, _ *sql.Tx, incoming trypact.Call[string]) (any, error) {
	relayed := step{URL: incoming.Payload, Outside: incoming.BranchID == "outside"}
	if incoming.BranchID == "entry" {
		relayed.Via = "entry"
	}
	if _, err := call(ctx, relayed); err != nil {
		return nil, trypact.Refuse(err.Error())
	}
	return nil, nil
}

// typesOf returns Python's name for each type of error that errors.AsType finds.
func typesOf(err error) (names string) {
	if _, ok := errors.AsType[*trypact.TransactionCancelledError](err); ok {
		names += "TransactionCancelled: "
	}
	if _, ok := errors.AsType[*trypact.OutcomeUnknownError](err); ok {
		names += "OutcomeUnknown: "
	}
	if _, ok := errors.AsType[*trypact.RequestRefusedError](err); ok {
		names += "RequestRefused: "
	}
	return names
}

func route(run func(*http.Request, script) (any, error)) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var s script
		must(0, json.NewDecoder(r.Body).Decode(&s))
		r = r.WithContext(context.WithValue(r.Context(), incomingHeader{}, r.Header))
		result, err := run(r, s)
		if err != nil {
			http.Error(w, typesOf(err)+strings.TrimPrefix(err.Error(), "trypact: "), http.StatusConflict)
			return
		}
		json.NewEncoder(w).Encode(result)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func main() {
	secret := os.Getenv("TRYPACT_SIGNING_SECRET")
	shop := must(trypact.NewParticipant(db, trypact.PostgreSQL, secret))
	trypact.Message(shop, "shop.settle", settle)
	trypact.Saga(shop, "shop.relay", relay,
		func(context.Context, *sql.Tx, trypact.Call[string]) error { return nil })
	http.Handle("/trypact", shop)
	http.Handle("/run", route(initiate))
	http.HandleFunc("/keyed", keyed)
	http.Handle("/join", route(join))
	listener := must(net.Listen("tcp", "127.0.0.1:"+os.Getenv("PORT")))
	log.Print("listening on ", listener.Addr())
	log.Fatal(http.Serve(listener, nil))
}
