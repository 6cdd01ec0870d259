// Runs several calls of a batch handler in shared local transactions. It answers only successes and
// refused Tries; the coordinator sends every other call again, alone.
//
// A handler may have written for a call before it refuses that call, so a run with a refusal never
// commits. The last transaction of such a batch reruns the accepted calls and stores the refusals.
// Both share one commit, because an accepted call may have taken what a refused call lacked.
//
// The writes of one refused call may also have caused the refusal of another. So several refusals
// stand only if a run of just these calls refuses them all and writes no row. Otherwise these calls
// get no answer.

import { isDeepStrictEqual } from "node:util";

import type { BatchRoute, Route } from "./actions.js";
import { checkResultSize, checkReturned, isPending, Refuse } from "./answers.js";
import { Reserved, valueOf } from "./answers.js";
import { RECORD_SEPARATOR } from "./batch-request.js";
import { TimeLimit } from "./batch-time-limit.js";
import type { ArrivedCall, CallRequest, Envelope } from "./call.js";
import { Callbacks } from "./callbacks.js";
import { runAsHandler, tryResultOf } from "./execution.js";
import { type Fence, NoCommit, type Session } from "./fence.js";
import { countRollbacks, Interruptions } from "./interruptions.js";
import { stringify, stringifyResult } from "./json.js";
import type { Log } from "./log.js";
import { parsed, parsedWithGenerated } from "./payloads.js";

// A batch that publishes cannot commit, because the id of an event derives from its call. The calls
// of its handler then run alone for this long.
const PUBLISHING_MEMORY_MS = 10_000;
const LOG_INTERVAL_MS = 1000;

type Answers = Map<CallRequest, string>;
/** For each call, what a plain handler would return, or its Refuse. */
type Outcomes = Map<CallRequest, unknown>;

/** A run of the handler that was rolled back. */
interface Trial {
  claimed: CallRequest[];
  refusals: Outcomes;
  /** The run has refused all its calls, and the database has counted no write. */
  isVerified: boolean;
}

class NoneClaimed extends Error {
  override message = "trypact: no call of the batch needs its handler";
}

/** Rolls back a run of the handler. */
class Discarded extends Error {
  override message = "trypact: the handler has refused a call, so its run is rolled back";
  /** Private, because the application's `run` may log this error, and must not log the payloads. */
  readonly #trial: Trial;

  constructor(trial: Trial) {
    super();
    this.#trial = trial;
  }

  /** Returns the run that an error has discarded, and throws any other error. */
  static trialOf(error: unknown): Trial {
    if (error instanceof Discarded) return error.#trial;
    throw error;
  }
}

/** A local transaction whose fence rows are claimed. */
interface Claim<C> {
  session: Session<C>;
  claimed: CallRequest[];
  callbacks: Callbacks;
}

export class Batch<C> {
  readonly #state: BatchRoute<C>;
  /** For the application's `run`: only the fields that hold for all calls. */
  readonly #envelope: Envelope;
  readonly #limit: TimeLimit<C>;
  /** The parsed calls that no run has received yet. */
  readonly #unused = new Map<CallRequest, ArrivedCall>();

  constructor(
    private readonly fence: Fence<C>,
    private readonly route: Route<C>,
    private readonly requests: readonly CallRequest[],
    private readonly log: Log,
  ) {
    const { operation, action, database, metadata, timeoutMs } = requests[0]!.call;
    this.#state = route.batch!;
    this.#envelope = { operation, action, database, metadata: { ...metadata } };
    this.#limit = new TimeLimit(fence, this.#envelope, timeoutMs);
  }

  /** Returns the JSON of the committed answers, or undefined at the time limit or after an error. */
  async answer(): Promise<Answers | undefined> {
    const state = this.#state;
    const publishes = () => performance.now() - state.publishedAt < PUBLISHING_MEMORY_MS;
    try {
      return publishes() ? undefined : await this.#limit.race(this.#run());
    } catch (error) {
      const isExpected = error instanceof NoneClaimed || publishes();
      if (!isExpected && performance.now() - state.loggedAt >= LOG_INTERVAL_MS) {
        state.loggedAt = performance.now();
        const { action, operation } = this.#envelope;
        const name = `${this.requests.length} calls of ${action} ${operation}`;
        this.log(`trypact: a batch with ${name} has failed, so its calls run alone`, error);
      }
      return undefined;
    } finally {
      this.#limit.clear();
    }
  }

  async #run(): Promise<Answers> {
    for (const request of this.requests) {
      const { metadata = {} } = request.call;
      if (this.fence.readsMetadata && !isDeepStrictEqual(metadata, this.#envelope.metadata)) {
        throw new TypeError("trypact: the calls differ in their metadata, which run may read");
      }
      const inputs = { ...request.call, ...request.takeInputs() };
      const first = await parsedWithGenerated(this.route, request, inputs).catch(() => undefined);
      // Only a call that runs alone keeps its generated values, or is refused for its payload.
      if (first && !first.generated) this.#unused.set(request, first.call);
    }
    const answers = await this.#commitWithoutRefusedWrites([...this.#unused.keys()]);
    return this.fence.isPool ? answers : this.#checkCommit([...answers.keys()]);
  }

  async #commitWithoutRefusedWrites(requests: CallRequest[]): Promise<Answers> {
    // Counting writes costs a query, which pays only if all calls are likely to be refused.
    const countsWrites = this.#state.isSoldOut;
    this.#state.isSoldOut = false;
    let first: Trial;
    try {
      return await this.#commit(requests, (claim) => this.#runTrial(claim, countsWrites));
    } catch (error) {
      first = Discarded.trialOf(error);
    }
    const accepted = first.claimed.filter((request) => !first.refusals.has(request));
    const refusals = await this.#standingRefusals(first, countsWrites && accepted.length === 0);
    const answered = [...accepted, ...refusals.keys()];
    return this.#commit(answered, async (claim) => {
      if (claim.claimed.length < answered.length) {
        throw new Error("trypact: a call has expired or was answered elsewhere before the rerun");
      }
      const outcomes = accepted.length ? await this.#runHandler(claim, accepted) : new Map();
      // The refusals may depend on the success of all these calls.
      if (refusalsOf(outcomes).size > 0) {
        throw new Error("trypact: the handler has refused a call that its first run had accepted");
      }
      return new Map([...outcomes, ...refusals]);
    });
  }

  /**
   * Returns the refusals of a run, or none if one refused call may have caused another's refusal.
   *
   * @param isConclusive that run had only these calls, and has counted its writes
   */
  async #standingRefusals(first: Trial, isConclusive: boolean): Promise<Outcomes> {
    const refused = [...first.refusals.keys()];
    if (refused.length === 1) return first.refusals;
    const last = isConclusive ? first : await this.#rerunRefused(refused);
    if (!last.isVerified || last.refusals.size < refused.length) return new Map();
    this.#state.isSoldOut = true;
    return last.refusals;
  }

  /** Runs the handler with only the refused calls, and rolls back whatever it answers. */
  async #rerunRefused(refused: CallRequest[]): Promise<Trial> {
    const ending: unknown = await this.#commit(refused, async (claim) => {
      await this.#runTrial(claim, true);
      throw new Discarded({ claimed: claim.claimed, refusals: new Map(), isVerified: false });
    }).catch((error) => error);
    return Discarded.trialOf(ending);
  }

  /** Runs the claimed calls, and throws Discarded after a refusal. */
  async #runTrial(claim: Claim<C>, countsWrites: boolean): Promise<Outcomes> {
    const { session, claimed } = claim;
    // The count is also null if the database has no counters.
    const writes = countsWrites ? await session.call("trypact_count_writes") : null;
    // MySQL continues after a failed statement, whereas PostgreSQL aborts the transaction.
    const watchesErrors = session.isMySql && this.#envelope.operation === "try";
    const rollbacks = watchesErrors && (await countRollbacks(session));
    const outcomes = await this.#runHandler(claim, claimed);
    const refusals = refusalsOf(outcomes);
    if (refusals.size === 0) return outcomes;
    // The error of another call may have caused a refusal, such as a duplicate key in one INSERT.
    if (watchesErrors && (await countRollbacks(session)) !== rollbacks) {
      throw new Error("trypact: the handler has refused a call after a failed statement");
    }
    // This routine fails if an error has aborted or ended the transaction. Unlike trypact_end_all,
    // it does not make the run ready for a commit.
    await session.call("trypact_try_result", claimed[0]!.forRoutines());
    const isVerified =
      Boolean(writes) &&
      refusals.size === claimed.length &&
      (await session.call("trypact_count_writes")) === writes;
    throw new Discarded({ claimed, refusals, isVerified });
  }

  /** Returns the handler's outcomes, unless it may have ignored a deadlock or a lock timeout. */
  async #runHandler({ session, callbacks }: Claim<C>, requests: CallRequest[]): Promise<Outcomes> {
    const handle = async (db: C) => {
      const calls = [];
      for (const request of requests) {
        calls.push({
          ...(await this.#freshCall(request)),
          runNumber: request.call.operation === "try" ? undefined : 1,
          tryResult: tryResultOf(session, request),
          afterTransaction: callbacks.add,
        });
      }
      return this.#state.runAll(db, calls);
    };
    const onPublish = () => void (this.#state.publishedAt = performance.now());
    const interruptions = new Interruptions(session);
    const list = await runAsHandler(
      this.fence,
      session,
      { isHandler: true, onPublish },
      (db) => this.#limit.race(handle(db)),
      interruptions.note,
    );
    const outcomes = new Map(requests.map((request, index) => [request, list[index]]));
    await interruptions.checkBatch(!this.fence.isPool && refusalsOf(outcomes).size > 0);
    return outcomes;
  }

  /** Returns a call without the changes that an earlier run has made to its objects. */
  async #freshCall(request: CallRequest): Promise<ArrivedCall> {
    const unused = this.#unused.get(request);
    this.#unused.delete(request);
    return unused ?? parsed(this.route, request, { ...request.call, ...request.takeInputs() });
  }

  /** Claims calls and stores the outcomes that `run` returns, in one local transaction. */
  async #commit(requests: CallRequest[], run: (claim: Claim<C>) => Promise<Outcomes>) {
    if (requests.length === 0) throw new NoneClaimed();
    const callbacks = new Callbacks(this.log);
    const work = async (session: Session<C>) => {
      // Each batch with a call for the locked row would keep a connection and its rows for a second.
      if (session.isMySql && this.fence.lockWaits.areShort) throw new NoneClaimed();
      return this.#limit.applyTo(session, async () => {
        const list = requests.map((request) => request.forRoutines("short"));
        const marks = await session.call("trypact_enter_all", `[${list.join(",")}]`);
        const claimed = requests.filter((_, index) => marks?.[index] === "1");
        if (claimed.length === 0) throw new NoneClaimed();
        const answers = await store(session, await run({ session, claimed, callbacks }));
        this.#limit.signal.throwIfAborted();
        return answers;
      });
    };
    return this.fence.transact(this.#envelope, work, this.#limit.signal).finally(callbacks.run);
  }

  /**
   * Returns the answers that a new transaction finds stored; see `Fence.checkCommit`. One row would
   * be no evidence for the others, because a duplicate of its call can have written it.
   */
  #checkCommit(requests: CallRequest[]): Promise<Answers> {
    const readAll = async (session: Session<C>) => {
      const answers: Answers = new Map();
      for (const request of requests) {
        const stored = await session.call("trypact_enter", request.forRoutines("short"));
        const fields: object = JSON.parse(stored ?? "{}");
        if (!("ok" in fields || "refused" in fields)) throw new NoCommit();
        answers.set(request, stored!);
      }
      return answers;
    };
    return this.fence.transact(this.#envelope, readAll, this.#limit.signal);
  }
}

function refusalsOf(outcomes: Outcomes): Outcomes {
  return new Map([...outcomes].filter(([, outcome]) => outcome instanceof Refuse));
}

/** Writes the results and refusals to the fence, and throws unless the transaction is unbroken. */
async function store<C>(session: Session<C>, outcomes: Outcomes): Promise<Answers> {
  const answers: Answers = new Map();
  const written = new Map<CallRequest, object>();
  for (const [request, outcome] of outcomes) {
    const { xid, branchId, kind, operation } = request.call;
    const fields = await fieldsOf(session, request, outcome);
    if (fields) written.set(request, { xid, branch_id: branchId, kind, operation, ...fields });
    else answers.set(request, '{"ok": null}');
  }
  const stored = await session.call("trypact_end_all", stringify([...written.values()]));
  const records = `${stored}`.split(RECORD_SEPARATOR);
  [...written.keys()].forEach((request, index) => answers.set(request, records[index + 1]!));
  return answers;
}

/** Returns the fields of an outcome for trypact_end_all, or undefined for a success without any. */
async function fieldsOf<C>(session: Session<C>, { call }: CallRequest, outcome: unknown) {
  if (outcome instanceof Refuse) {
    return { refused: await session.storable(outcome.reason), failed: outcome.failed };
  }
  const result = checkReturned(outcome, call.operation);
  if (isPending(result)) throw new TypeError("trypact: a call cannot be pending in a batch");
  const json = await session.storable(stringifyResult(valueOf(result)));
  checkResultSize(json);
  if (result instanceof Reserved)
    return { result: json, expires_at: result.expiresAt.toISOString() };
  return json === "null" ? undefined : { result: json };
}
