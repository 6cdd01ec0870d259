import { RequestRefused, TransactionCancelled } from "./errors.js";

const REFUSALS = new Map<string, [number, string]>([
  ["CALL_NOT_JOINED", [409, "cancelled"]],
  ["PARTICIPANT_MISSING", [409, "cancelled"]],
  ["ALREADY_CONFIRMED", [410, "done_earlier"]],
  ["PIVOT_SENT", [409, "too_late"]],
  ["NOT_EXTENDABLE", [409, "not_extendable"]],
  ["XID_CONFLICT", [422, "key_reused"]],
  ["BRANCH_CONFLICT", [422, "key_reused"]],
  ["INVALID_ARGUMENT", [400, "invalid_request"]],
  ["LIMIT_EXCEEDED", [400, "invalid_request"]],
  ["UNKNOWN_TRANSACTION", [404, "not_found"]],
]);

/**
 * Returns the status and the reason with which your route answers after an error of a `Client`. The
 * reason is a fixed word, or that of a `Refuse` up to its first ": ", so a customer may see it. Log
 * the error itself.
 *
 * Any other error gives 503 and "retry". The transaction may then be confirmed, so the caller must
 * retry with the same key.
 */
export function httpStatus(error: unknown): [status: number, reason: string] {
  if (error instanceof TransactionCancelled) {
    // The text after the code may name the columns and rows of another service.
    return [409, error.code === "BRANCH_REFUSED" ? error.reason.split(": ")[0]! : "cancelled"];
  }
  if (!(error instanceof RequestRefused)) return [503, "retry"];
  // A cancel that is too late gets 409, because a DELETE's client would take 410 for a success.
  if (error.rejectsCancel && error.code === "ALREADY_CONFIRMED") return [409, "too_late"];
  const refusal = REFUSALS.get(error.code);
  return refusal ? [...refusal] : [503, "retry"];
}
