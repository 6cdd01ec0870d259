// Runs a handler or a completion behind the fence.

import { parsed, type Route } from "./actions.js";
import { AlreadyCompleted, CancelledBeforeCompletion, CompletionTooEarly } from "./answers.js";
import { checkResultSize, Reserved, PENDING, Refuse, rejectFalse } from "./answers.js";
import { ResultTooLarge, RetryLater, valueOf } from "./answers.js";
import type { ArrivedCall, CallRequest, Key, LockWait } from "./call.js";
import { Callbacks } from "./callbacks.js";
import { type Fence, isLockTimeout, ROUTINES_VERSION, type Session } from "./fence.js";
import { GeneratedValues, withGenerated } from "./generated.js";
import { DOUBTFUL_RUNS_MAX, DoubtfulAnswer } from "./interruptions.js";
import { type HandlerRun, Interruptions, prepareRun } from "./interruptions.js";
import { parse, stringifyResult } from "./json.js";
import { refuseAsNoPivot, runOrGiveUp } from "./local-pivot.js";
import { Locked } from "./lock-waits.js";
import type { Log } from "./log.js";
import { watchForLostRefusals } from "./lost-refusals.js";
import { isError } from "./realms.js";
import { type Scope, scope } from "./run.js";

const REFUSE_INSTEAD = "to refuse, throw new Refuse(reason)";
const RETRY_INSTEAD = "to be called again, throw new RetryLater({ delayMs })";
const STAYS_PENDING = "the operation stays pending; to refuse, pass new Refuse(reason)";
const NOT_UNDONE =
  "trypact: the Try stays pending, because its refusal would keep its writes: no Cancel follows " +
  "a pivot or a step after it; pass an effect that undoes these writes, or that does nothing " +
  "if there are none";

/** The errors for the results of `trypact_finish` that have written nothing. */
const NOT_PENDING = new Map<string | null, new () => Error>([
  ["too_early", CompletionTooEarly],
  ["already_completed", AlreadyCompleted],
  ["cancelled", CancelledBeforeCompletion],
]);

/** The local transactions for one call. */
export class Execution<C> {
  /** The argument CALL of the routines. */
  readonly #call: string;
  /** False if the fence has answered without the handler. */
  #hasRun = false;

  /** @param closed aborts when the coordinator no longer waits for the answer */
  constructor(
    private readonly fence: Fence<C>,
    private readonly route: Route<C>,
    private readonly request: CallRequest,
    private readonly closed: AbortSignal,
    private readonly log: Log,
  ) {
    this.#call = request.forRoutines();
  }

  /** Returns the JSON of the answer, after its commit. */
  async answer(): Promise<string | null> {
    const { fence, request } = this;
    if (request.isSkip) await this.#skip();
    const mayGiveUp = this.route.isLocalPivot && request.canDecide;
    try {
      const answer = mayGiveUp
        ? await runOrGiveUp(request, this.#run, () => this.#hasRun, this.log)
        : await this.#run();
      if (!this.#hasRun || fence.isPool) return answer;
      return await fence.checkCommit(request.envelope, this.#enter);
    } catch (error) {
      if (error instanceof Refuse) return this.#refuse(error);
      // The fence keeps a refusal, which would block a step after the pivot for good.
      if (!(error instanceof ResultTooLarge) || (request.hasNoCancel && !mayGiveUp)) throw error;
      // A retry would return the same result, so this is a refusal.
      this.log(`trypact: ${request.call.action} has failed in ${request.call.xid}`, error);
      return this.#refuse(new Refuse(`RESULT_TOO_LARGE: ${error.message}`, true));
    }
  }

  readonly #run = () => {
    this.#hasRun = false;
    const firstRun = (wait: LockWait) => this.#transact({ number: 1, wait });
    return this.fence.lockWaits.limit(this.request.call, firstRun);
  };

  readonly #enter = (session: Session<C>) => session.call("trypact_enter", this.#call);

  #refuse({ reason, failed }: Refuse): Promise<string | null> {
    const routine = failed ? "trypact_fail" : "trypact_refuse";
    const refuse = (session: Session<C>) => session.call(routine, this.#call, reason);
    return this.fence.transact(this.request.envelope, refuse);
  }

  /**
   * Closes the row of a branch without its handler. trypact_enter then reads the answer in another
   * transaction, so that it cannot report a skip whose commit has failed.
   */
  async #skip(): Promise<void> {
    const { fence, request } = this;
    const skip = async (session: Session<C>) => {
      await session.call("trypact_require", ROUTINES_VERSION);
      return session.call("trypact_skip", request.forRoutines("long"));
    };
    try {
      await fence.transact(request.envelope, skip, this.closed);
    } catch (error) {
      throw isLockTimeout(error) ? new Locked(undefined, { cause: error }) : error;
    }
  }

  async #transact(run: HandlerRun): Promise<string | null> {
    const { fence, request } = this;
    const callbacks = new Callbacks(this.log);
    const work = async (session: Session<C>) => {
      // So that a ping reports outdated routines.
      if (request.isForFence) await session.call("trypact_require", ROUTINES_VERSION);
      const answer = request.isForFence
        ? await this.#enter(session)
        : await session.call("trypact_enter_fields", ...request.enteringFields(run.wait));
      if (answer !== null) return answer;
      const result = await this.#runHandler(session, callbacks, run);
      return this.#store(session, result);
    };
    // Further runs outlast the call, because a slow handler would otherwise never reach its last run.
    const signal = run.number === 1 ? this.closed : undefined;
    try {
      return await fence.transact(request.envelope, work, signal).finally(callbacks.run);
    } catch (error) {
      if (error instanceof DoubtfulAnswer) return this.#retry(run, error);
      throw isLockTimeout(error) ? new Locked(undefined, { cause: error }) : error;
    }
  }

  #retry(run: HandlerRun, doubt: DoubtfulAnswer): Promise<string | null> {
    const next = { ...run, number: run.number + 1 };
    if (doubt.waitMs === undefined) return this.#transact(next);
    if (run.extendedLimitMs || run.number === DOUBTFUL_RUNS_MAX) {
      throw new Locked(undefined, { cause: doubt });
    }
    const extendedLimitMs = 2 * doubt.waitMs;
    return this.fence.lockWaits.extend(doubt, () => this.#transact({ ...next, extendedLimitMs }));
  }

  /** Returns the handler's result, unless the handler has caught a deadlock or a lock timeout. */
  async #runHandler(session: Session<C>, callbacks: Callbacks, run: HandlerRun) {
    const { route } = this;
    const { call, hasNoCancel } = this.request;
    if (route.isLocalPivot && !hasNoCancel) refuseAsNoPivot();
    const tryResult = async (convert = (result: any) => result) => {
      const result = `${await session.call("trypact_try_result", this.#call)}`;
      this.request.documents.push(result);
      return convert(parse(result));
    };
    const argument = {
      ...call,
      ...this.request.takeInputs(),
      runNumber: await this.#runNumber(session),
      tryResult,
      afterTransaction: callbacks.add,
    };
    const handle = async (db: C) => route.handle(db, await this.#parse(session, argument));
    const handler: Scope = { isHandler: true, traceparent: call.traceparent };
    const postgresLimitMs = await prepareRun(session, run, call.timeoutMs);
    const interruptions = new Interruptions(session);
    const business = (db: C) => scope.run(handler, handle, db);
    watchForLostRefusals();
    const handling = this.fence.lend(session, business, interruptions.note).then((result) => {
      if (handler.lostRefusal) throw handler.lostRefusal;
      return result;
    });
    this.#hasRun = true;
    const ending = await handling.catch((error) => error);
    const isRefusal = ending instanceof Refuse;
    const isAnswer = isRefusal || !isError(ending);
    if (!(ending instanceof RetryLater || isLockTimeout(ending))) {
      await interruptions.check(isAnswer);
    }
    if (isRefusal && !this.fence.isPool) {
      await interruptions.checkRefusalOfOrm(postgresLimitMs, run.number === DOUBTFUL_RUNS_MAX);
    }
    return handling;
  }

  /** Returns the handler's call, with the values that `parse` has generated for the branch's Try. */
  async #parse<T extends ArrivedCall>(session: Session<C>, call: T): Promise<T> {
    const { route, request } = this;
    const isOnlyCall = call.operation === "deliver" || request.hasNoCancel;
    if (!route.parse || isOnlyCall) return parsed(route, request, call);
    const generated = new GeneratedValues(call.payload);
    const first = await parsed(route, request, call);
    const again = async () =>
      (await parsed(route, request, { ...call, ...request.takeInputs() })).payload;
    const own = await generated.find(first.payload, again);
    const ofTry = own && (await session.call("trypact_generated", this.#call, own));
    return ofTry ? { ...first, payload: withGenerated(first.payload, ofTry) } : first;
  }

  async #runNumber(session: Session<C>): Promise<number | undefined> {
    const { operation, attempt } = this.request.call;
    if (operation === "try") return undefined;
    return attempt === 1 ? 1 : Number(await session.call("trypact_run_number", this.#call));
  }

  async #store(session: Session<C>, result: unknown): Promise<string | null> {
    const { xid, branchId, operation } = this.request.call;
    const isTry = operation === "try";
    // A Refuse that is returned instead of thrown must not become a success.
    if (isError(result)) throw result;
    rejectFalse(result, isTry ? REFUSE_INSTEAD : RETRY_INSTEAD);
    if (result === PENDING) return session.call("trypact_pending", this.#call);
    const json = await session.storable(stringifyResult(isTry ? valueOf(result) : null));
    checkResultSize(json);
    if (result instanceof Reserved) {
      return session.call("trypact_ok_until", this.#call, json, result.expiresAt.toISOString());
    }
    return json === "null" && this.request.isOrdinary
      ? session.call("trypact_ok_fields", xid, branchId, operation)
      : session.call("trypact_ok", this.#call, json);
  }
}

/** Ends a pending operation, as `Participant.complete` describes. Returns the answer to report. */
export async function complete<C>(
  fence: Fence<C>,
  key: Key,
  result: unknown,
  effect?: (db: C) => Promise<unknown>,
): Promise<object> {
  const { xid, branchId, operation, runNumber } = key;
  const answer = answerOf(result);
  const finish = async (session: Session<C>) => {
    // The routine decodes a reason, so the escapes of a character set must be part of its text.
    const refused = result instanceof Refuse ? await session.storable(result.reason) : undefined;
    if ("ok" in answer) checkResultSize(await session.storable(stringifyResult(answer.ok)));
    const json = stringifyResult({ ...answer, refused });
    return session.call("trypact_finish_run", xid, branchId, operation, json, `${runNumber ?? ""}`);
  };
  await fence.transact(key, async (session) => {
    const outcome = await finish(session);
    const Failure = NOT_PENDING.get(outcome);
    if (Failure) throw new Failure();
    if (outcome !== "completed") return;
    if (!effect) {
      if (result instanceof Refuse && operation === "try") throw new TypeError(NOT_UNDONE);
      return;
    }
    await session.call("trypact_begin_effect", xid, branchId, operation);
    const interruptions = new Interruptions(session);
    rejectFalse(await fence.lend(session, effect, interruptions.note), STAYS_PENDING);
    await interruptions.check();
    await session.call("trypact_end_effect", xid, branchId);
  });
  if (!fence.isPool) await fence.checkCommit(key, finish);
  return answer;
}

function answerOf(result: unknown): object {
  rejectFalse(result, STAYS_PENDING);
  if (result instanceof Refuse) return { refused: result.reason, failed: result.failed };
  if (isError(result)) throw result;
  const ok = valueOf(result) ?? null;
  return result instanceof Reserved ? { ok, expires_at: result.expiresAt.toISOString() } : { ok };
}
