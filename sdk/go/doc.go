// Package trypact lets a Go service start and take part in distributed transactions (TCC and
// sagas), which a trypact coordinator runs over HTTP.
//
// A transaction changes the data of several services, so that either all changes take effect or
// none does. Each change is a branch, whose Try checks and reserves. If all Tries succeed, each
// branch gets a Confirm; otherwise a Cancel releases its reservation. The coordinator records
// that decision, and retries each Confirm or Cancel until it succeeds.
//
// The module's README covers its installation, its configuration and the data layers. The guides
// in the repository's folder docs/how-to show each task, beginning with participants.md.
//
// # Starting a transaction
//
// A typed action names a participant's action, with its payload and its result. [Client.Execute] runs
// a list of branches as one transaction, and returns its [Outcome]:
//
//	const Use = trypact.TCCAction[Amount, Rest]("limits.use")
//	const Debit = trypact.TCCAction[Amount, any]("wallet.debit")
//
//	outcome, err := trypact.NewClient().Execute(ctx, trypact.Request{
//		Name:     "transfer",
//		Key:      []string{"transfer", customer, idempotencyKey},
//		Branches: []trypact.Branch{Use.With(amount), Debit.With(amount)},
//	})
//
// A duplicate request with the same key has no second effect. If your code needs the result of one
// branch to build the next, add the branches one by one with [Client.Run]. For an order that is paid
// later, use [Client.Start].
//
// # Errors
//
// If Execute or Run returns no error, the transaction is confirmed. Otherwise [HTTPStatus] returns
// the response for your customer, and [errors.AsType] tells three cases apart:
//
//   - [TransactionCancelledError]: the decision is Cancel, for example because a Try was refused.
//   - [OutcomeUnknownError]: the transaction may be confirmed. Retry with the same xid, and do not
//     report a failure.
//   - [RequestRefusedError]: this request was rejected, for example because of overload.
//
// # Serving actions
//
// A [Participant] serves the actions of a service. Add them with [TCC], [Saga], [LocalPivot], [Message]
// and [Subscribe], and then call [Participant.Start], which opens a port and registers it:
//
//	limits, err := trypact.NewParticipant(handlerPool, trypact.PostgreSQL, "")
//	if err != nil {
//		return err
//	}
//	trypact.TCC(limits, Use, hold, use, release)
//	stop, err := limits.Start()
//
// Each [Handler] runs in a local database transaction that also writes the fence, a table that
// the scripts in [SQL] create. The fence makes handlers idempotent, and rejects a Try that arrives
// after its Cancel. A handler must therefore write only through the transaction that it receives,
// and must neither commit nor roll back. A Try returns [Refuse] to cancel the whole transaction.
//
// A handler that calls another system, such as a payment provider, belongs to an action of
// [Participant.External]. It holds no connection, and its Cancel runs even after a crash of its Try.
//
// Use [NewParticipantWith] for pgx, sqlc or GORM, [NewParticipantOf] for a database per tenant,
// and [BatchTCC] to let concurrent calls share a commit.
//
// # Events
//
// [Topic.Publish] writes an event in any local transaction, including that of a handler. After the
// commit, each subscriber applies it once, and after the earlier events of its key.
//
// # Testing
//
// The package [trypact.example/trypact/trypacttest] gives a test a coordinator of its own, stand-ins
// for other services, and a way to let time pass.
//
// # Propagating a transaction
//
// Inside [Client.Run], an HTTP client with [NewTransport] passes the transaction on to other
// services, which add their own branches with [Client.Join]. The transaction commits only if these
// calls have succeeded, unless they are [Optional] or [Outside]. [BeginCall] supports gRPC and other
// clients.
package trypact
