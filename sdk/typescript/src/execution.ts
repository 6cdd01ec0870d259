// Runs a handler behind the fence.

import type { Route } from "./actions.js";
import { checkResultSize, checkReturned, isPending, Refuse, Reserved } from "./answers.js";
import { ResultTooLarge, RetryLater, valueOf } from "./answers.js";
import type { ArrivedCall, CallRequest, LockWait } from "./call.js";
import { Callbacks } from "./callbacks.js";
import { type Fence, isLockTimeout, ROUTINES_VERSION, type Session } from "./fence.js";
import { withGenerated } from "./generated.js";
import { DOUBTFUL_RUNS_MAX, DoubtfulAnswer } from "./interruptions.js";
import { type HandlerRun, Interruptions, prepareRun } from "./interruptions.js";
import { parse, stringifyResult } from "./json.js";
import type { OnError } from "./loan.js";
import { refuseAsNoPivot, runOrGiveUp } from "./local-pivot.js";
import { Locked } from "./lock-waits.js";
import type { Log } from "./log.js";
import { watchForLostRefusals } from "./lost-refusals.js";
import { parsed, parsedWithGenerated } from "./payloads.js";
import { isError } from "./realms.js";
import { type Scope, scope } from "./run.js";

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
    const skip = async (session: Session<C>, call: string) => {
      await session.call("trypact_require", ROUTINES_VERSION);
      return session.call("trypact_skip", call);
    };
    await this.fence.withoutHandler(this.request, skip, this.closed);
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
    const argument = {
      ...call,
      ...this.request.takeInputs(),
      runNumber: await this.#runNumber(session),
      tryResult: tryResultOf(session, this.request),
      afterTransaction: callbacks.add,
    };
    const handle = async (db: C) => route.handle(db, await this.#parse(session, argument));
    const handler: Scope = { isHandler: true, traceparent: call.traceparent };
    const postgresLimitMs = await prepareRun(session, run, call.timeoutMs);
    const interruptions = new Interruptions(session);
    const handling = runAsHandler(this.fence, session, handler, handle, interruptions.note);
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
    if (request.hasNoCancel) return parsed(route, request, call);
    const { call: first, generated } = await parsedWithGenerated(route, request, call);
    if (!generated) return first;
    return withGenerated(first, await session.call("trypact_generated", this.#call, generated));
  }

  async #runNumber(session: Session<C>): Promise<number | undefined> {
    const { operation, attempt } = this.request.call;
    if (operation === "try") return undefined;
    return attempt === 1 ? 1 : Number(await session.call("trypact_run_number", this.#call));
  }

  async #store(session: Session<C>, returned: unknown): Promise<string | null> {
    const { xid, branchId, operation } = this.request.call;
    const result = checkReturned(returned, operation);
    const json = await session.storable(stringifyResult(valueOf(result)));
    checkResultSize(json);
    if (isPending(result)) return session.call("trypact_pending_with", this.#call, json);
    if (result instanceof Reserved) {
      return session.call("trypact_ok_until", this.#call, json, result.expiresAt.toISOString());
    }
    return json === "null" && this.request.isOrdinary
      ? session.call("trypact_ok_fields", xid, branchId, operation)
      : session.call("trypact_ok", this.#call, json);
  }
}

/** Lends a session to a handler, and throws a refusal that the handler has not awaited. */
export async function runAsHandler<C, T>(
  fence: Fence<C>,
  session: Session<C>,
  handler: Scope,
  handle: (db: C) => Promise<T>,
  onError: OnError,
): Promise<T> {
  watchForLostRefusals();
  const result = await fence.lend(session, (db) => scope.run(handler, handle, db), onError);
  if (handler.lostRefusal) throw handler.lostRefusal;
  return result;
}

/** Returns the function `tryResult` of a call. */
export function tryResultOf<C>(session: Session<C>, request: CallRequest) {
  return async (convert = (result: any) => result) => {
    const result = `${await session.call("trypact_try_result", request.forRoutines())}`;
    request.documents.push(result);
    return convert(parse(result));
  };
}
