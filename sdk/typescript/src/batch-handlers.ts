// Handlers that receive several calls. Each is also a plain handler, for a call that runs alone.

import { BatchAnswer, checkReturned, isPending, type PENDING, type Pending } from "./answers.js";
import { Refuse, type Reserved } from "./answers.js";
import type { Call, Key, Operation } from "./call.js";
import type { Handler, TryHandler } from "./handlers.js";

/** Returns the answer to a successful Try in a batch, with the result of a plain Try. */
export function accepted(call: Key): BatchAnswer<void>;
export function accepted<R>(
  call: Key,
  result: R | Reserved<R> | Pending<R> | typeof PENDING,
): BatchAnswer<R>;
export function accepted(call: Key, result?: unknown): BatchAnswer {
  return new BatchAnswer(idOf(call), result);
}

/**
 * Returns the answer to a refused Try in a batch, whose writes are rolled back. Unlike a thrown
 * Refuse, it lets the other calls of the batch share a commit.
 */
export function refused(call: Key, reason: string): BatchAnswer<never> {
  return new BatchAnswer(idOf(call), new Refuse(reason));
}

/**
 * Returns a Try that receives up to 32 calls in one local transaction, and may reorder them. It
 * returns {@link accepted} or {@link refused} for each call, in any order. The calls share the locks
 * and the settings of `db`, and have at most one second. The results are encoded after the handler
 * has returned, so copy an object that a later call changes.
 *
 * A refused call leaves no writes: the transaction is rolled back, and the handler runs again with
 * only the accepted calls. Several refused calls also run again, and then alone if the handler has
 * written for them. After any error or a pending call, the handler receives each call alone, and only
 * then does that outcome have its usual meaning.
 *
 * @example
 * ```ts
 * const hold = batchTry(async (db: pg.PoolClient, calls: Call<Booking>[]) => {
 *   const answers = [];
 *   for (const call of calls) {
 *     const { rowCount } = await db.query(HOLD, [call.payload.show]);
 *     answers.push(rowCount ? accepted(call) : refused(call, "SOLD_OUT"));
 *   }
 *   return answers;
 * });
 * ```
 */
export function batchTry<C, P, R = void>(
  handler: (db: C, calls: Call<P>[]) => Promise<readonly BatchAnswer<R>[]>,
): TryHandler<C, P, R> {
  return withPlainForm(true, async function (this: unknown, db: C, calls: Call<P>[]) {
    const ids = calls.map(idOf);
    return inOrderOf(ids, await handler.call(this, db, calls));
  });
}

/**
 * Returns a Confirm, Cancel or Deliver that receives up to 32 calls, as {@link batchTry} does. If it
 * returns, all its calls have succeeded. After an error, it receives each call alone.
 */
export function batchHandler<C, P>(
  handler: (db: C, calls: Call<P>[]) => Promise<void | typeof PENDING>,
): Handler<C, P> {
  return withPlainForm(false, async function (this: unknown, db: C, calls: Call<P>[]) {
    const { length, 0: first } = calls;
    const result: unknown = await handler.call(this, db, calls);
    // A list, as from `calls.map`, may have failures, or work that has not ended or not even begun.
    for (const each of await Promise.all([result].flat())) {
      const outcome = each instanceof BatchAnswer ? each.outcome : each;
      if (isPending(checkReturned(outcome, first!.operation))) return Array(length).fill(outcome);
    }
    return Array(length).fill(undefined);
  });
}

/** Returns the outcome of each call, in the order of the calls. @internal */
export type RunAll<C> = (db: C, calls: Call<any>[]) => Promise<unknown[]>;

const batchForms = new WeakMap<object, { isTry: boolean; runAll: RunAll<any> }>();

function withPlainForm<C>(isTry: boolean, runAll: RunAll<C>) {
  async function runAlone(this: unknown, db: C, call: Call<any>): Promise<any> {
    const [outcome] = await runAll.call(this, db, [call]);
    if (outcome instanceof Refuse) throw outcome;
    return outcome;
  }
  batchForms.set(runAlone, { isTry, runAll });
  return runAlone;
}

/** Returns undefined for a plain handler. Throws if the form does not fit. @internal */
export function batchFormOf(handler: object, route: string, operation: Operation) {
  const form = batchForms.get(handler);
  if (form && form.isTry !== (operation === "try")) {
    const [used, needed] = form.isTry ? ["batchTry", "batchHandler"] : ["batchHandler", "batchTry"];
    throw new TypeError(`trypact: ${route} needs ${needed} instead of ${used}`);
  }
  return form?.runAll;
}

function idOf({ xid, branchId }: Key): string {
  return `${xid} ${branchId}`;
}

/** Returns the outcomes of a handler's answers, and throws unless each call has exactly one. */
function inOrderOf(ids: string[], answers: unknown): unknown[] {
  const fail = (problem: string): never => {
    const remedy = "return one accepted(call) or refused(call, reason) for each call";
    throw new TypeError(`trypact: the batch handler has returned ${problem}; ${remedy}`);
  };
  if (!Array.isArray(answers) || !answers.every((each) => each instanceof BatchAnswer)) {
    return fail("no array of answers");
  }
  if (answers.length !== ids.length) fail(`${answers.length} answers for ${ids.length} calls`);
  const byId = new Map(answers.map(({ id, outcome }) => [id, outcome]));
  return ids.map((id) => (byId.has(id) ? byId.get(id) : fail(`no answer for ${id}`)));
}
