// The service of tests/sdk/languages/rate_limits.py.
package main

import (
	"context"
	"database/sql"
	"fmt"
	"log"
	"net/http"
	"os"
	"time"

	_ "github.com/jackc/pgx/v5/stdlib"
	"trypact.example/trypact"
)

const (
	Pay    = trypact.SagaAction[string, any]("go.pay")
	Refund = trypact.MessageAction[string]("go.refund")
	Charge = trypact.SagaAction[string, any]("go.charge")
	Notify = trypact.MessageAction[string]("go.notify")
)

type call = trypact.Call[string]

// providerError has the form of the errors of a provider's library.
type providerError struct{ HTTPStatusCode int }

func (e *providerError) Error() string { return http.StatusText(e.HTTPStatusCode) }

func send(ctx context.Context, endpoint, order string) (status int, err error) {
	url := fmt.Sprintf("%s/%s/%s", os.Getenv("PROVIDER_URL"), endpoint, order)
	response, err := http.DefaultClient.Do(must(http.NewRequestWithContext(ctx, http.MethodPost, url, nil)))
	if err != nil {
		return 0, err
	}
	return response.StatusCode, response.Body.Close()
}

func request(ctx context.Context, endpoint, order string) error {
	switch status, err := send(ctx, endpoint, order); {
	case err != nil || status == http.StatusOK:
		return err
	case status == http.StatusAccepted:
		return trypact.ErrPending
	default:
		return fmt.Errorf("%s has failed: %w", endpoint, &providerError{status})
	}
}

func pay(ctx context.Context, _ trypact.Effect, c call) (any, error) {
	return nil, request(ctx, "pay", c.Payload)
}

func charge(ctx context.Context, _ trypact.Effect, c call) (any, error) {
	return nil, request(ctx, "charge", c.Payload)
}

func cancel(ctx context.Context, _ trypact.Effect, c call) error {
	return request(ctx, "cancel", c.Payload)
}

func refund(ctx context.Context, _ trypact.Effect, c call) error {
	if err := request(ctx, "read", c.Payload); err != nil {
		return err
	}
	return request(ctx, "refund", c.Payload)
}

func notify(ctx context.Context, _ trypact.Effect, c call) error {
	status, err := send(ctx, "notify", c.Payload)
	if status == http.StatusTooManyRequests {
		return trypact.RateLimited(time.Second)
	}
	return err
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	db := must(sql.Open("pgx", os.Getenv("DATABASE_URL")))
	db.SetMaxOpenConns(4)
	db.SetMaxIdleConns(4)
	payments := must(trypact.NewParticipant(db, trypact.PostgreSQL, ""))

	psp := trypact.RateLimit{Name: "psp", PerSecond: 8}
	trypact.Saga(payments.External(), Pay, pay, cancel, trypact.WithRateLimit(psp))
	psp.Requests = 2
	trypact.Message(payments.External(), Refund, refund, trypact.WithRateLimit(psp))

	trypact.Saga(payments.External(), Charge, charge, cancel)
	trypact.Message(payments.External(), Notify, notify)
	must(payments.Start())
	for !payments.IsRegistered() {
		time.Sleep(20 * time.Millisecond)
	}
	log.Print("the service is ready")
	select {}
}
