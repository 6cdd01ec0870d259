/** Reads the attempts of an idempotency key in order: `key`, `key~2`, `key~3` and so on. */

import type { Coordinator } from "./coordinator.js";
import { OutcomeUnknown, RequestRefused } from "./errors.js";
import { checkNoAttempt, invalidKey } from "./keys.js";
import { describe } from "./log.js";
import { shellArgument } from "./text.js";
import { decodeOutcome } from "./transaction.js";

const XID_BYTES_MAX = 128;

/** Returns the first attempt that is not cancelled, as soon as it may start. */
export async function currentAttempt(coordinator: Coordinator, key: string, signal?: AbortSignal) {
  if (!key) throw invalidKey("the idempotency key must not be empty");
  checkNoAttempt(key);
  const unsettled: string[] = [];
  for (let xid = key; ; xid = nextAttempt(xid)) {
    const found = await find(coordinator, xid, signal);
    if (!found) {
      for (const earlier of unsettled) await awaitCancels(coordinator, earlier, signal);
      return xid;
    }
    if (found.decision !== "cancel") return xid;
    if (found.state === "cancelling") unsettled.push(xid);
  }
}

/** Throws if the order of a cancelled xid continues in a later attempt. */
export async function rejectLaterAttempt(
  coordinator: Coordinator,
  xid: string,
  signal?: AbortSignal,
) {
  for (let later = nextAttempt(xid); later.length <= XID_BYTES_MAX; later = nextAttempt(later)) {
    const found = await find(coordinator, later, signal).catch((error) => {
      // "Refused" would mean that nothing has happened, but the rollback has had its effect.
      const isUnsent = error instanceof RequestRefused && error.code === "COORDINATOR_UNAVAILABLE";
      throw isUnsent ? new OutcomeUnknown(xid, coordinator.url, error.cause) : error;
    });
    if (!found) return;
    const detail = `transaction ${xid} is cancelled, but its later attempt ${later} is`;
    if (found.decision === "confirm") {
      throw new RequestRefused(later, 409, "ALREADY_CONFIRMED", `${detail} confirmed`);
    }
    if (found.decision !== "cancel") {
      const undecided = `${detail} undecided; cancel that attempt instead`;
      throw new RequestRefused(later, 409, "NOT_DECIDED", undecided);
    }
  }
}

/** Returns the xid of the attempt that follows an xid. */
function nextAttempt(xid: string): string {
  const numbered = /^(.+)~([2-9]|[1-9]\d{1,6})$/.exec(xid);
  return numbered ? `${numbered[1]}~${Number(numbered[2]) + 1}` : `${xid}~2`;
}

/** Returns the state of a transaction, or undefined if it was not started. */
export async function find(coordinator: Coordinator, xid: string, signal?: AbortSignal) {
  try {
    return decodeOutcome(await coordinator.send("GET", [xid], undefined, { signal }));
  } catch (error) {
    if (error instanceof RequestRefused && error.code === "UNKNOWN_TRANSACTION") return undefined;
    throw error;
  }
}

/** Waits until a cancelled transaction has settled. Its rollback has no other effect. */
async function awaitCancels(coordinator: Coordinator, xid: string, signal?: AbortSignal) {
  try {
    await coordinator.send("POST", [xid, "rollback"], {}, { signal, until: "settled" });
  } catch (error) {
    if (!(error instanceof OutcomeUnknown)) throw error;
    const detail =
      `the previous attempt ${xid} is still being cancelled, so no new attempt was started ` +
      `(${describe(error.cause)}); retry later, or see \`trypact tx explain ${shellArgument(xid)}\``;
    const unavailable = new RequestRefused(xid, 503, "PARTICIPANT_UNAVAILABLE", detail);
    unavailable.cause = error.cause;
    throw unavailable;
  }
}
