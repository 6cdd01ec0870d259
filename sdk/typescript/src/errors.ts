// The three ways in which a request fails. None is a subclass of another, so that no `instanceof`
// can take an unknown outcome for a cancellation.

import { describe } from "./log.js";
import type { Outcome } from "./transaction.js";

/**
 * The transaction is cancelled, and its xid stays cancelled. To let the user try again, take a new
 * xid from {@link Client.attempt}.
 */
export class TransactionCancelled extends Error {
  override readonly name = "TransactionCancelled";
  readonly xid: string;
  /** With the code BRANCH_REFUSED, the participant's reason. Otherwise a text for your log. */
  readonly reason: string;

  constructor(
    /** The state of the transaction and of its branches. */
    readonly outcome: Outcome,
    /** The HTTP status of the coordinator's response. */
    readonly status: number,
    /**
     * BRANCH_REFUSED after a business refusal, TRANSACTION_FAILED after a technical failure, and
     * otherwise TRANSACTION_CANCELLED, for example after a rollback.
     */
    readonly code: string,
    detail: string,
  ) {
    super(`${code}: ${detail}`);
    this.xid = outcome.xid;
    this.reason = outcome.reason;
  }
}

/**
 * The request was rejected, so it has neither started nor confirmed anything. Keep the xid, because
 * an earlier request with the same xid may have confirmed the transaction. The code is
 * COORDINATOR_UNAVAILABLE if no attempt has got a connection.
 *
 * If a Try or the commit of {@link Client.run} is rejected, the block's earlier Tries are rolled back.
 */
export class RequestRefused extends Error {
  override readonly name = "RequestRefused";
  /** Whether `Client.cancel` has thrown this error. @internal */
  declare rejectsCancel?: true;

  constructor(
    readonly xid: string,
    /** The HTTP status, such as 400 for invalid input; 0 if no status applies. */
    readonly status: number,
    /** The error code, such as OVERLOADED, which `trypact explain CODE` describes. */
    readonly code: string,
    detail: string,
  ) {
    super(`${code}: ${detail}`);
  }
}

/**
 * The request may have taken effect, or may still take effect. Retry it with the same xid, and do
 * not report a failure. The client also throws this error, without waiting for its signal, when a
 * transaction is decided but stuck.
 */
export class OutcomeUnknown extends Error {
  override readonly name = "OutcomeUnknown";

  constructor(
    readonly xid: string,
    address: string,
    cause: unknown,
  ) {
    const why = `the coordinator at ${address}: ${describe(cause)}`;
    super(`the outcome of ${xid} is unknown (${why}); retry the request with this xid`, { cause });
  }
}

/** A typed action has no result in an outcome, for example because its Try is still pending. */
export class NoResult extends Error {
  override readonly name = "NoResult";
}
