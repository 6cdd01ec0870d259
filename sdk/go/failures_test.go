package trypact

import (
	"errors"
	"fmt"
	"net/http"
	"testing"
)

type errorWithField struct{ HTTPStatusCode int }

func (*errorWithField) Error() string { return "" }

type errorWithMethod int

func (errorWithMethod) Error() string         { return "" }
func (e errorWithMethod) HTTPStatusCode() int { return int(e) }

type errorWithResponse struct{ *http.Response }

func (errorWithResponse) Error() string { return "" }

func TestOnlyTheStatus429IsARateLimit(t *testing.T) {
	for _, status := range []int{429, 400} {
		response := &http.Response{StatusCode: status}
		for _, err := range []error{&errorWithField{status}, errorWithMethod(status), errorWithResponse{response}} {
			wrapped := fmt.Errorf("refund: %w", err)
			if is429 := status == 429; hasStatus429(wrapped) != is429 || isHandlerFailure(wrapped) == is429 {
				t.Errorf("%#v is classified wrongly", err)
			}
		}
	}
	for _, err := range []error{nil, errors.New("429"), errorWithResponse{}, (*errorWithField)(nil)} {
		if hasStatus429(err) {
			t.Errorf("%#v has no status", err)
		}
	}
}

func TestRejectionsOfVitessNameIt(t *testing.T) {
	for _, message := range []string{
		"CALL is not supported for sharded keyspace",
		"[BUG] unrecognized prepare statement: CALL trypact_publish(?, ?, ?)",
		"vttablet: rpc error: code = Unimplemented desc = Multi-Resultset not supported in stored procedure",
		"vttablet: rpc error: code = Unknown desc = PROCEDURE vt_bank.trypact_require does not exist (errno 1305)",
	} {
		err := unusableRoutines(errors.New(message))
		if failureCode(err) != "outdated_routines" || !hasType[vitessError](err) {
			t.Errorf("%q becomes %v", message, err)
		}
	}
}
