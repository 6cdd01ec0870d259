// Runs a handler that calls another system. The fence commits an intent, the handler runs without a
// connection, and a second local transaction stores its outcome.

import { setTimeout as sleep } from "node:timers/promises";

import type { Route } from "./actions.js";
import { checkResultSize, checkReturned, isPending, Refuse, Reserved, valueOf } from "./answers.js";
import type { ArrivedCall, CallRequest, Effect } from "./call.js";
import { Callbacks } from "./callbacks.js";
import { type Fence, NoCommit, type Session } from "./fence.js";
import { withGenerated } from "./generated.js";
import { parse, stringify, stringifyResult } from "./json.js";
import type { Log } from "./log.js";
import { watchForLostRefusals } from "./lost-refusals.js";
import { parsedWithGenerated } from "./payloads.js";
import { type Scope, scope } from "./run.js";

/** A run that trypact_intend_prefixed has permitted. */
interface Intent {
  run: Effect["state"];
  run_number: number;
  /** The result of the Try, or its provisional result. */
  result: unknown;
  /** The prefix of the branch's first run, which may be empty. */
  key_prefix: string;
}

/** The arguments of trypact_record. */
type Outcome = [name: "ok" | "pending" | "refused" | "failed", value: string, expiresAt: string];

/** Changes nothing, so trypact_record only returns the answer that the row holds. */
const NO_OUTCOME: Outcome = ["pending", "null", ""];

/** The local transactions for one call of an external handler. */
export class ExternalStep<C> {
  /** @param closed aborts when the coordinator no longer waits for the answer */
  constructor(
    private readonly fence: Fence<C>,
    private readonly route: Route<any>,
    private readonly request: CallRequest,
    private readonly closed: AbortSignal,
    private readonly log: Log,
  ) {}

  /** Returns the JSON of the answer, after its commit. */
  async answer(): Promise<string | null> {
    const deadline = new AbortController();
    const timer = abortAtDeadline(deadline, this.request);
    const callbacks = new Callbacks(this.log);
    try {
      return await this.#run(deadline.signal, callbacks);
    } finally {
      clearTimeout(timer);
      await callbacks.run();
    }
  }

  async #run(signal: AbortSignal, callbacks: Callbacks): Promise<string | null> {
    const call = { ...this.request.call, ...this.request.takeInputs() };
    // The payload is parsed before the intent, which stores the generated values. An error of
    // `parse` must wait, because the fence may have the answer, and only trypact_record knows
    // whether a refusal needs a Cancel.
    const parsing = parsedWithGenerated(this.route, this.request, call);
    const own = await parsing.then(({ generated }) => generated).catch(() => undefined);
    const [answer, generated] = await this.#intend(own);
    if (!isIntent(answer)) return answer;
    // This read fails unless the intent was really committed.
    if (!this.fence.isPool) await this.#committedAnswer();
    this.closed.throwIfAborted();
    if (this.request.conformancePauseMs) await sleep(this.request.conformancePauseMs);
    signal.throwIfAborted();
    const outcome = await parsing
      .then((parsed) => withGenerated(parsed.call, generated))
      .then((parsed) => this.#runHandler(parsed, answer, signal, callbacks))
      .then(outcomeOf, refusalOf);
    // A request that the deadline has ended may still have its effect, which a refusal denies.
    if (outcome[0] === "refused" || outcome[0] === "failed") signal.throwIfAborted();
    return this.#record(outcome);
  }

  /** Returns the answer of trypact_intend_prefixed, and the generated values that the run must use. */
  #intend(own: string | undefined) {
    const intend = async (session: Session<C>, call: string) => {
      const answer = await session.call("trypact_intend_prefixed", call);
      const stored =
        own && isIntent(answer) ? await session.call("trypact_intend_generated", call, own) : null;
      return [answer, stored] as const;
    };
    return this.fence.withoutHandler(this.request, intend, this.closed);
  }

  async #runHandler(call: ArrivedCall, intent: string, signal: AbortSignal, callbacks: Callbacks) {
    const { run, run_number, result, key_prefix } = parse(intent) as Intent;
    this.request.documents.push(stringify(result));
    // Both ids may have slashes. Without escaping, an initiator could choose the key of a branch of
    // another transaction, and cancel its effect.
    const xid = call.xid.replaceAll("%", "%25").replaceAll("/", "%2F");
    const branch = `${key_prefix}${xid}/${call.branchId}`;
    const effect: Effect = { state: run, key: `${branch}/${call.operation}`, branch, signal };
    const handler: Scope = { isHandler: true, isExternal: true, traceparent: call.traceparent };
    watchForLostRefusals();
    const returned = await scope.run(handler, this.route.handle, effect, {
      ...call,
      runNumber: call.operation === "try" ? undefined : run_number,
      tryResult: async (convert = (value: any) => value) => convert(result),
      afterTransaction: callbacks.add,
    });
    if (handler.lostRefusal) {
      // The rest of the handler may have had an effect, which a refusal would deny.
      const message = "trypact: the handler has refused in a function that it does not await";
      throw new Error(message, { cause: handler.lostRefusal });
    }
    return checkReturned(returned, call.operation);
  }

  /** Stores an outcome, and returns what the row then holds: another call may have been faster. */
  async #record(outcome: Outcome): Promise<string | null> {
    const [name, value] = outcome;
    const answer = await this.fence.withoutHandler(this.request, async (session, call) => {
      // This is a failure and no refusal, because the handler's effect needs a Cancel.
      if (name === "ok" || name === "pending") checkResultSize(await session.storable(value));
      return session.call("trypact_record", call, ...outcome);
    });
    const fields = JSON.parse(`${answer}`) as { refused?: string };
    const { xid, action, operation } = this.request.call;
    if (name === "ok" && operation === "try" && "refused" in fields) {
      const message = `trypact: ${action} has had an effect in ${xid} that may not be undone`;
      this.log(message, new Error(fields.refused));
    }
    if (!this.fence.isPool && ("ok" in fields || "result" in fields)) {
      const committed = await this.#committedAnswer();
      if (committed !== answer && "pending" in JSON.parse(`${committed}`)) throw new NoCommit();
    }
    return answer;
  }

  /**
   * Reads the row in a new transaction, because an ORM can report a success without a commit. It
   * rolls back, so that the row is unchanged.
   */
  async #committedAnswer(): Promise<string | null> {
    const rollback = new Error("trypact rolls this check back");
    let answer: string | null = null;
    const read = async (session: Session<C>, call: string) => {
      answer = await session.call("trypact_record", call, ...NO_OUTCOME);
      throw rollback;
    };
    await this.fence.withoutHandler(this.request, read).catch((error) => {
      if (error !== rollback) throw error;
    });
    return answer;
  }
}

function isIntent(answer: string | null): answer is `{"run"${string}` {
  return answer?.startsWith('{"run"') ?? false;
}

/**
 * Aborts before the coordinator can send a Cancel, or the message that follows a retry. The rest of
 * the call's time is for the fence.
 */
function abortAtDeadline(deadline: AbortController, { call, hasNoCancel }: CallRequest) {
  const canBeOvertaken = call.operation === "deliver" || (call.operation === "try" && !hasNoCancel);
  if (!canBeOvertaken || !call.timeoutMs) return undefined;
  const why = "trypact: the handler has reached 90% of its call timeout";
  const abort = () => deadline.abort(new DOMException(why, "TimeoutError"));
  return setTimeout(abort, 0.9 * call.timeoutMs);
}

function outcomeOf(returned: unknown): Outcome {
  const expiresAt = returned instanceof Reserved ? returned.expiresAt.toISOString() : "";
  return [isPending(returned) ? "pending" : "ok", stringifyResult(valueOf(returned)), expiresAt];
}

function refusalOf(error: unknown): Outcome {
  if (!(error instanceof Refuse)) throw error;
  return [error.failed ? "failed" : "refused", error.reason, ""];
}
