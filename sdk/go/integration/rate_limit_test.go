package integration

import (
	"context"
	"crypto/rand"
	"database/sql"
	"encoding/json"
	"fmt"
	"math"
	"os"
	"strings"
	"testing"
	"time"

	"trypact.example/trypact"
	"trypact.example/trypact/trypacttest"
)

// declareLimits adds one action with these limits, and returns the text of its panic.
func declareLimits(t *testing.T, limits ...trypact.RateLimit) (failure string) {
	defer func() {
		if cause := recover(); cause != nil {
			failure = fmt.Sprint(cause)
		}
	}()
	var options []trypact.ActionOption
	for _, limit := range limits {
		options = append(options, trypact.WithRateLimit(limit))
	}
	payments := must(trypact.NewParticipant(openPool(t), trypact.PostgreSQL, ""))
	refund := func(context.Context, *sql.Tx, trypact.Call[string]) error { return nil }
	trypact.Message(payments, "payments.refund", refund, options...)
	return ""
}

func TestRateLimitIsCheckedAsInTheSharedVectors(t *testing.T) {
	type invalid struct {
		trypact.RateLimit
		Error string
	}
	var vectors struct {
		Valid   []trypact.RateLimit
		Invalid []invalid
	}
	must(0, json.Unmarshal(must(os.ReadFile("../../../tests/sdk/languages/rate_limits.json")), &vectors))
	notANumber := invalid{trypact.RateLimit{Name: "psp", PerSecond: math.NaN()}, "got NaN"}

	for _, limit := range vectors.Valid {
		expectEqual(t, []string{declareLimits(t, limit, limit)}, "")
	}
	for _, each := range append(vectors.Invalid, notANumber) {
		failure := declareLimits(t, each.RateLimit)
		if !strings.Contains(failure, each.Error) || !strings.Contains(failure, "payments.refund") {
			t.Errorf("got %q for %+v", failure, each)
		}
	}
	if failure := declareLimits(t, vectors.Valid...); !strings.Contains(failure, "the same rate limit") {
		t.Errorf("got %q for different limits", failure)
	}
}

func TestAdvanceMovesARateLimit(t *testing.T) {
	mail := must(trypact.NewParticipant(openPool(t), trypact.PostgreSQL, ""))
	// This rate allows one call in 200 s.
	limit := trypact.WithRateLimit(trypact.RateLimit{Name: "smtp", PerSecond: 0.01, Requests: 2})
	reminders := trypacttest.StandIn(mail, remindBuyer, succeed, limit)
	env := trypacttest.Start(t, mail)
	for range 3 {
		request := trypact.Request{Name: "remind", Branches: []trypact.Branch{remindBuyer.With(rand.Text())}}
		must(mail.Client.Execute(background, request))
	}

	var counts []int
	for _, seconds := range []time.Duration{1, 120, 120, 240} {
		env.Advance(seconds * time.Second)
		counts = append(counts, len(reminders.Of(trypact.OperationDeliver)))
	}

	expectEqual(t, counts, 1, 1, 2, 3)
}
