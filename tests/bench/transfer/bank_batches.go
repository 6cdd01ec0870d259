// The batch handlers of the bank, which BANK_HANDLERS=batch selects.
package main

import (
	"cmp"
	"context"
	"database/sql"
	"slices"

	"trypact.example/trypact"
)

type call = trypact.Call[amount]

func init() {
	forms["batch"] = func(bank *trypact.Participant[*sql.Tx], name string, tcc, saga []statement) {
		trypact.BatchTCC(bank, name+".move", tcc[0].tryAll, tcc[1].runAll, tcc[2].runAll)
		if len(saga) > 0 {
			trypact.BatchSaga(bank, name+".book", saga[0].tryAll, saga[1].runAll)
		}
	}
}

// byAccount makes concurrent batches lock their rows in the same order.
func byAccount(a, b call) int { return cmp.Compare(a.Payload["id"], b.Payload["id"]) }

func (run statement) tryAll(ctx context.Context, tx *sql.Tx, calls []call) ([]trypact.Answer, error) {
	slices.SortStableFunc(calls, byAccount)
	var answers []trypact.Answer
	for _, call := range calls {
		switch err := run(ctx, tx, call.Payload); err {
		case nil:
			answers = append(answers, trypact.Accepted(call, nil))
		case errNoMoney:
			answers = append(answers, trypact.Refused(call, "no_money"))
		default:
			return nil, err
		}
	}
	return answers, nil
}

func (run statement) runAll(ctx context.Context, tx *sql.Tx, calls []call) error {
	slices.SortStableFunc(calls, byAccount)
	for _, call := range calls {
		if err := run(ctx, tx, call.Payload); err != nil {
			return err
		}
	}
	return nil
}
