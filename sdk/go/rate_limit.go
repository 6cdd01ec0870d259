package trypact

import (
	"cmp"
	"fmt"
	"regexp"
)

const (
	ratePerSecondMin = 0.001
	ratePerSecondMax = 100_000
	callRequestsMax  = 100
)

var rateLimitName = regexp.MustCompile(`^[a-z_][a-z0-9_]{0,63}$`)

// RateLimit is the rate at which the coordinators call the actions that have a limit with this name.
type RateLimit struct {
	// Name is a lower-case identifier, such as the name of a provider. The actions of a participant
	// with this name share the rate. If their rates differ, the lowest applies.
	Name string
	// PerSecond is the number of requests that all instances together may send in a second, from
	// 0.001 to 100,000. Declare a fifth less than the provider allows.
	PerSecond float64
	// Requests is the most requests that one call of this action sends, up to 100. Zero means 1.
	Requests int
}

// declaredRateLimit is a [RateLimit] as an instance registers it.
type declaredRateLimit struct {
	Name      string  `json:"name"`
	PerSecond float64 `json:"per_second"`
	Requests  int     `json:"requests"`
}

// WithRateLimit makes the coordinators space the calls of an action whose handlers call a provider.
// It applies to all kinds of the action.
func WithRateLimit(limit RateLimit) ActionOption {
	limit.Requests = cmp.Or(limit.Requests, 1)
	return func(action *declaration, _ Kind) error {
		if err := limit.check(); err != nil {
			return err
		}
		if earlier := RateLimit(action.RateLimit); earlier != (RateLimit{}) && earlier != limit {
			return fmt.Errorf("trypact: all kinds of an action must have the same rate limit, got %+v and %+v",
				earlier, limit)
		}
		action.RateLimit = declaredRateLimit(limit)
		return nil
	}
}

func (l RateLimit) check() error {
	isRateValid := l.PerSecond >= ratePerSecondMin && l.PerSecond <= ratePerSecondMax // false for NaN
	switch {
	case !rateLimitName.MatchString(l.Name):
		return fmt.Errorf("trypact: a rate limit must have a name of 1 to 64 lower-case letters, digits and "+
			"underscores that does not start with a digit, got %q", l.Name)
	case !isRateValid:
		return fmt.Errorf("trypact: a rate limit must allow %v to %v requests a second, got %v",
			ratePerSecondMin, ratePerSecondMax, l.PerSecond)
	case l.Requests < 1 || l.Requests > callRequestsMax:
		return fmt.Errorf("trypact: a rate limit must count a call as 1 to %v requests, got %v",
			callRequestsMax, l.Requests)
	}
	return nil
}
