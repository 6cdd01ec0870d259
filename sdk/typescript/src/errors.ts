import { describe } from "./log.js";
import type { Transaction } from "./transaction.js";

/**
 * A final response of the coordinator. Only an error with a `transaction` means that the
 * transaction is cancelled. Any other rejects this request, but not earlier ones with the same xid.
 */
export class TrypactError extends Error {
  override readonly name = "TrypactError";

  constructor(
    readonly xid: string,
    /** The HTTP status; 0 if the library has rejected the request. */
    readonly status: number,
    /** Such as BRANCH_REFUSED; `trypact explain CODE` describes it. */
    readonly code: string,
    detail: string,
    /** The reason of the refusal. */
    readonly reason?: string,
    /** Set if the transaction is cancelled. */
    readonly transaction?: Transaction,
  ) {
    super(`${code}: ${detail}`);
  }
}

/**
 * The request may have had its effect, or may still have it. Repeat it with this xid. A transaction
 * that is decided but stuck causes this error without a wait for the deadline.
 */
export class OutcomeUnknown extends Error {
  override readonly name = "OutcomeUnknown";

  constructor(
    readonly xid: string,
    address: string,
    cause: unknown,
  ) {
    const why = `the coordinator at ${address}: ${describe(cause)}`;
    super(`the outcome of ${xid} is unknown (${why}); repeat the request with this xid`, { cause });
  }
}
