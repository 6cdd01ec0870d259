import type { IncomingMessage, ServerResponse } from "node:http";

import { Callbacks } from "./callbacks.js";
import { Client } from "./client.js";
import { type Database, Databases } from "./databases.js";
import { failureOf, isLockTimeout, lend, TemporaryFailure, TransactionEnded } from "./fence.js";
import { ROUTINES_VERSION, type Session } from "./fence.js";
import { DOUBTFUL_RUNS_MAX, DoubtfulRefusal } from "./interruptions.js";
import { Interruptions, postgresLockWaitMs } from "./interruptions.js";
import { parse, stringify, stringifyResult } from "./json.js";
import { Locked } from "./lock-waits.js";
import { scope } from "./run.js";
import { type Header, keyOf, signatureFault } from "./signature.js";

// Above the largest call, with its payload and the results of earlier steps.
const BODY_BYTES_MAX = 2 << 20;
const REPORT_TIMEOUT_MS = 5000;
// The unsigned body with which the coordinator checks the URL. Its rejection is not logged.
const PING = Buffer.from("{}");

/** Identifies an operation. Store it to complete a pending operation. */
export interface Key {
  xid: string;
  branch_id: string;
  operation: "try" | "confirm" | "cancel" | "deliver";
  /** With several databases, the name of the branch's database. */
  database?: string;
}

/** A call of the coordinator, with a payload of type P. */
export interface Call<P> extends Key {
  action: string;
  kind: "tcc" | "saga" | "message" | "notice";
  /** 1 for the first call of this operation. */
  attempt: number;
  /** For a Deliver, the decision of the transaction. */
  decision: "confirm" | "cancel" | null;
  /** The name of the token that started the transaction. */
  initiator: string;
  metadata: Record<string, string>;
  traceparent: string | undefined;
  payload: P;
  /** In a Confirm or Cancel, returns the result of the branch's Try, which `parse` checks. */
  tryResult<R = unknown>(parse?: (result: any) => R): Promise<R>;
  /**
   * Returns the result of an earlier step, which `parse` checks and converts. All calls of a branch
   * receive the same results. Throws if the result is missing.
   */
  resultOf<R = unknown>(branchId: string, parse?: (result: any) => R): R;
  /** Whether the call has a step's result. After a Cancel, a message lacks that of a failed one. */
  hasResultOf(branchId: string): boolean;
  /**
   * Calls a function after the handler's local transaction commits or rolls back. Use it instead of
   * `finally` to release a lock or to evict a cache, because the commit follows the handler's end.
   * The functions are awaited before the call is answered, the last one first. An error is logged.
   */
  afterTransaction(callback: () => unknown): void;
}

/**
 * Writes the effect of an operation with `db`, and must neither commit nor roll back.
 * If it throws, its writes are rolled back and the call is repeated. The result of a Try is any
 * JSON value of at most 64 KiB. No handler may return `false` or `{ ok: false }`; throw a Refuse
 * or RetryLater instead.
 */
export type Handler<C, P> = (db: C, call: Call<P>) => Promise<unknown>;

/** The handlers of an action. If `parse` throws, the call is refused as failed. */
export type Action<C, P, Operation extends string> = Record<Operation, Handler<C, P>> & {
  parse?: (payload: any) => P | Promise<P>;
};

/** Thrown to refuse a call. Refusing a Try cancels the transaction. */
export class Refuse extends Error {
  /** @param failed the reason is a technical one */
  constructor(
    readonly reason: string,
    readonly failed = false,
  ) {
    super(reason);
  }
}

/** Thrown to be called again after some seconds. */
export class RetryLater extends Error {
  constructor(readonly seconds = 1) {
    super(`retry after ${seconds} s`);
  }
}

/** Returned to commit the handler's writes, and leave the operation to `complete`. */
export const PENDING = Symbol("PENDING");

/** The result of a tcc Try whose reservation expires. The coordinator decides before `at`. */
export class Expiring {
  constructor(
    readonly result: unknown,
    readonly at: Date,
  ) {}
}

/** The handler has not committed its PENDING yet. Repeat the completion later. */
export class CompletionTooEarly extends Error {
  override message = "trypact: the operation is not pending yet";
}

/** The operation has ended, so its completion must not be repeated. Nothing was written. */
export class NotPending extends Error {}

/** The operation already has its result or its refusal. */
export class AlreadyCompleted extends NotPending {
  override message = "trypact: the operation is already complete";
}

/** The branch was cancelled, so the result is no longer needed. */
export class CancelledBeforeCompletion extends NotPending {
  override message = "trypact: the branch was cancelled before its completion";
}

const NOT_UNDONE =
  "trypact: the Try stays pending, because its refusal would keep its writes: no Cancel follows " +
  "a pivot or a step after it; allowed: an effect that undoes these writes, or that does nothing " +
  "if there are none";
const OLD_COORDINATOR =
  "the coordinator is older than this service, and before 0.3 it sends no Cancel to a declined " +
  "Try; upgrade it";

/** The errors for the results of `trypact_finish` that have written nothing. */
const NOT_PENDING = new Map<string | null, new () => Error>([
  ["too_early", CompletionTooEarly],
  ["already_completed", AlreadyCompleted],
  ["cancelled", CancelledBeforeCompletion],
]);

export interface ParticipantOptions {
  /**
   * With a Map of databases, returns the name for a new branch, or throws a Refuse. The coordinator
   * stores the name, so that all operations of the branch reach the same database.
   */
  database?: (call: Omit<Call<any>, "tryResult" | "afterTransaction">) => Name | PromiseLike<Name>;
  /** The signing secret; by default TRYPACT_SIGNING_SECRET. Without it, calls are rejected. */
  secret?: string;
  /** Reports completed operations. */
  client?: Client;
  /** Receives the cause of each failed call; by default `console.error`. */
  log?: (message: string, cause: unknown) => void;
}

type Body = Call<unknown> & { shared_results?: { branch_id: string; result: string }[] };
type Name = string | null | undefined;
type Route<C> = Action<C, any, "handle">;
type Reply = [status: number, headers: Record<string, string>, body: string];
type Chunks = AsyncIterable<Uint8Array> | Uint8Array[];

/** Serves the calls of the coordinator. C is the type of a connection or an ORM's transaction. */
export class Participant<C> {
  readonly #databases: Databases<C>;
  readonly #database: ParticipantOptions["database"];
  readonly #key: Buffer;
  readonly #client: Client;
  readonly #log: (message: string, cause: unknown) => void;
  readonly #handlers = new Map<string, Route<C>>();

  /** Takes one database, or a Map by name that may change while the service runs. */
  constructor(
    databases: Database<C> | ReadonlyMap<string, Database<C>>,
    options: ParticipantOptions = {},
  ) {
    this.#databases = new Databases(databases, Boolean(options.database));
    this.#database = options.database;
    this.#key = keyOf(options.secret ?? process.env.TRYPACT_SIGNING_SECRET);
    this.#client = options.client ?? new Client();
    this.#log = options.log ?? ((message, cause) => console.error("%s:", message, cause));
  }

  /** Serves an action such as "seats.book": `try` reserves, `confirm` uses, `cancel` releases. */
  tcc<P>(name: string, action: Action<C, P, "try" | "confirm" | "cancel">): void {
    this.#serve(name, "tcc", action, ["try", "confirm", "cancel"]);
  }

  /** Serves an action whose `try` has its effect at once, and whose `cancel` compensates it. */
  saga<P>(name: string, action: Action<C, P, "try" | "cancel">): void {
    this.#serve(name, "saga", action, ["try", "cancel"]);
  }

  /** Serves an action that receives messages or notices after the decision. */
  message<P>(name: string, action: Action<C, P, "deliver">): void {
    for (const kind of ["message", "notice"]) this.#serve(name, kind, action, ["deliver"]);
  }

  /** The request listener for node:http and Express. Add it before any body parser. */
  readonly listener = async (
    request: IncomingMessage & { body?: unknown; rawBody?: unknown },
    response: ServerResponse,
  ): Promise<void> => {
    const kept = [request.rawBody, request.body].find(Buffer.isBuffer);
    const unread = request.readableEnded ? null : request.iterator({ destroyOnReturn: false });
    const header = (name: string) => request.headers[name]?.toString();
    const chunks = kept ? [kept] : unread;
    const closed = new AbortController();
    response.once("close", () => closed.abort());
    const [status, headers, body] = await this.#reply(request, header, chunks, closed.signal);
    if (response.headersSent) return;
    response.writeHead(status, request.complete ? headers : { ...headers, connection: "close" });
    response.end(body);
  };

  /** The same for frameworks that use the Fetch API. */
  readonly fetch = async (request: Request): Promise<Response> => {
    const chunks = request.bodyUsed ? null : ((request.body as Chunks | null) ?? []);
    const header = (name: string) => request.headers.get(name);
    const [status, headers, body] = await this.#reply(request, header, chunks, request.signal);
    return new Response(body, { status, headers });
  };

  /**
   * Ends a pending operation with a result or a Refuse, and runs `effect` in the same local
   * transaction. The Cancel of a refused Try undoes its writes, so `effect` runs with a Refuse only
   * if no Cancel follows: for a pivot, and for any operation but Try. The Try of a pivot therefore
   * cannot be refused without `effect`, and stays pending after that error.
   *
   * Throws CompletionTooEarly, AlreadyCompleted or CancelledBeforeCompletion if the operation is
   * not pending. A failed report is only logged, because the next call gets the answer too.
   */
  async complete(key: Key, result: unknown, effect?: (db: C) => Promise<unknown>): Promise<void> {
    const { xid, branch_id, operation } = key;
    if (this.#database && !key.database) {
      throw new TypeError("trypact: the key must have the `database` of its call");
    }
    const fence = this.#databases.fence(key.database || undefined);
    rejectFalse(result, STAYS_PENDING);
    let answer: object = { ok: result ?? null };
    if (result instanceof Refuse) answer = { refused: result.reason, failed: result.failed };
    else if (result instanceof Error) throw result;
    else if (result instanceof Expiring) {
      answer = { ok: result.result ?? null, expires_at: result.at.toISOString() };
    }
    const isDeclined = result instanceof Refuse && operation === "try";
    const finish = (session: Session<C>) =>
      session.call("trypact_finish", xid, branch_id, operation, stringifyResult(answer));
    await fence.transact(key, async (session) => {
      const outcome = await finish(session);
      const Failure = NOT_PENDING.get(outcome);
      if (Failure) throw new Failure();
      if (!effect && outcome === "completed" && isDeclined) throw new TypeError(NOT_UNDONE);
      if (effect && outcome === "completed") {
        const interruptions = new Interruptions(session);
        rejectFalse(await lend(session.transaction, effect, interruptions.note), STAYS_PENDING);
        await interruptions.check();
      }
    });
    if (!fence.isPool) await fence.checkCommit(key, finish);
    try {
      const signal = AbortSignal.timeout(REPORT_TIMEOUT_MS);
      const { cancelsDeclined } = await this.#client.report(key, answer, { signal });
      if (isDeclined && !cancelsDeclined) {
        this.#log(
          `trypact: branch ${branch_id} of ${xid} may keep its reservation`,
          OLD_COORDINATOR,
        );
      }
    } catch (error) {
      this.#log(`trypact: a report for ${xid} has failed`, error);
    }
  }

  #serve<P, O extends string>(name: string, kind: string, action: Action<C, P, O>, all: O[]): void {
    for (const operation of all) {
      const route = `${name} ${kind} ${operation}`;
      if (this.#handlers.has(route) || typeof action[operation] !== "function") {
        throw new TypeError(`trypact: ${route} needs exactly one handler`);
      }
      const handle = action[operation].bind(action);
      this.#handlers.set(route, { handle, parse: action.parse?.bind(action) });
    }
  }

  async #reply(
    { method }: { method?: string },
    header: Header,
    chunks: Chunks | null,
    closed: AbortSignal,
  ): Promise<Reply> {
    const reject = (status: number, why: string): Reply => {
      this.#log("trypact: a request is rejected", why);
      return [status, { "content-type": "text/plain" }, why];
    };
    if (method !== "POST") return [405, { allow: "POST" }, "a call is a POST request"];
    if (!chunks) return reject(500, "the body was read before; add the route before body parsers");
    const bytes = await read(chunks).catch(() => null);
    if (!bytes) return reject(400, "the body is incomplete");
    if (bytes.length > BODY_BYTES_MAX) return reject(413, "the body is larger than 2 MiB");
    if (bytes.equals(PING)) return [401, {}, ""];
    const fault = signatureFault(this.#key, header, bytes);
    if (fault) return reject(401, `invalid_signature: ${fault}`);
    const body = bytes.toString();
    let call: Call<unknown>;
    try {
      call = callOf(body, header("traceparent") ?? undefined);
    } catch {
      return reject(400, "the body is not a call");
    }
    const route = `${call.action} ${call.kind} ${call.operation}`;
    const handler = this.#handlers.get(route) ?? this.#inspection(call);
    try {
      if (!handler) throw new Error("no handler serves this action, kind and operation");
      if (this.#database && !call.database) {
        return replyWith(stringify(await this.#choose(handler, call)));
      }
      return replyWith(await this.#answer(handler, call, body, closed));
    } catch (error) {
      if (error instanceof RetryLater) {
        return [503, { "retry-after": String(Math.max(0, Math.ceil(error.seconds))) }, ""];
      }
      if (error instanceof Locked) {
        if (error.cause) this.#log(`trypact: a lock wait has failed in ${call.xid}`, error.cause);
        const delay = String(error.delaySeconds(call.attempt));
        const headers = { "content-type": "application/json", "retry-after": delay };
        return [503, headers, stringify({ retry: error.message })];
      }
      this.#log(`trypact: ${route} has failed in ${call.xid}, branch ${call.branch_id}`, error);
      return replyWith(stringify(handler ? failureOf(error) : { error: "no_handler" }));
    }
  }

  /** Accepts an inspection of a served participant, which trypact_enter answers. */
  #inspection(call: { operation: string; participant?: string }): Route<C> | undefined {
    const isServed = [...this.#handlers.keys()].some((at) => at.startsWith(`${call.participant}.`));
    if (call.operation !== "inspect" || !isServed) return undefined;
    return {
      handle: () => Promise.reject(new Error("trypact_enter has not answered an inspection")),
    };
  }

  /** Answers a request that names no database yet, and opens no transaction. */
  async #choose(route: Route<C>, call: Call<unknown> & { tried?: boolean }): Promise<object> {
    if ((call.operation as string) === "inspect") return { databases: this.#databases.names() };
    try {
      const name = (await this.#database!(await parsed(route, call))) ?? "";
      if (this.#databases.has(name)) return { database: name };
      throw new Refuse(`UNKNOWN_DATABASE: no database is named ${stringify(name).slice(0, 80)}`);
    } catch (error) {
      if (!(error instanceof Refuse)) throw error;
      // A Try runs only after the coordinator has stored a name.
      if (call.operation === "cancel" && !call.tried) return { ok: null };
      return { refused: error.reason, failed: true };
    }
  }

  async #answer(route: Route<C>, call: Call<unknown>, body: string, closed: AbortSignal) {
    const fence = this.#databases.fence(call.database || undefined);
    let callbacks: Callbacks;
    let handling: Promise<unknown> | undefined;
    const run = async (session: Session<C>, wait: string, isLastRun: boolean) => {
      const tryResult = async (convert = (result: any) => result) =>
        convert(parse(`${await session.call("trypact_try_result", body)}`));
      const argument = { ...call, tryResult, afterTransaction: callbacks.add };
      const handle = async (db: C) => route.handle(db, await parsed(route, argument));
      const handler = { isHandler: true, traceparent: call.traceparent };
      const interruptions = new Interruptions(session);
      const business = (db: C) => scope.run(handler, handle, db);
      handling = lend(session.transaction, business, interruptions.note);
      const ending = await handling.catch((error) => error);
      if (!(ending instanceof RetryLater || isLockTimeout(ending))) await interruptions.check();
      if (ending instanceof Refuse && !fence.isPool) {
        const { timeout_ms } = call as { timeout_ms?: number };
        await interruptions.checkRefusalOfOrm(postgresLockWaitMs(wait, timeout_ms), isLastRun);
      }
      const result = await handling;
      // A Refuse that is returned instead of thrown must not become a success.
      if (result instanceof Error) throw result;
      rejectFalse(result, call.operation === "try" ? REFUSE_INSTEAD : RETRY_INSTEAD);
      if (result === PENDING) return session.call("trypact_pending", body);
      if (result instanceof Expiring) {
        const at = result.at.toISOString();
        return session.call("trypact_ok_until", body, stringifyResult(result.result), at);
      }
      return session.call(
        "trypact_ok",
        body,
        stringifyResult(call.operation === "try" ? result : null),
      );
    };
    const enter = (session: Session<C>) => session.call("trypact_enter", body);
    const transact = async (wait: string, runs = 1): Promise<string | null> => {
      const limited = body.replace("{", `{"lock_wait":"${wait}",`);
      const work = async (session: Session<C>) => {
        // So that a ping reports outdated routines.
        if (`${call.operation}` === "inspect")
          await session.call("trypact_require", ROUTINES_VERSION);
        const answer = await session.call("trypact_enter", limited);
        return answer ?? run(session, wait, runs === DOUBTFUL_RUNS_MAX);
      };
      callbacks = new Callbacks(this.#log);
      try {
        return await fence.transact(call, work, closed).finally(callbacks.run);
      } catch (error) {
        if (error instanceof DoubtfulRefusal) return transact(wait, runs + 1);
        throw isLockTimeout(error) ? new Locked(undefined, { cause: error }) : error;
      }
    };
    try {
      const answer = await fence.lockWaits.limit(call, body, transact);
      return handling && !fence.isPool ? await fence.checkCommit(call, enter) : answer;
    } catch (error) {
      if (handling && error instanceof TransactionEnded && error.mayBeDeadlock) {
        const hasThrown = await handling.then(
          () => false,
          (thrown) => !(thrown instanceof Refuse),
        );
        // A nested transaction hides the deadlock behind the error of its own rollback.
        if (hasThrown) throw new TemporaryFailure("the transaction has ended", { cause: error });
        // The handler has continued in autocommit mode, so a repetition could write twice. A
        // committed trypact_enter blocks the branch; it fails if the handler has committed it.
        await fence.transact(call, enter).catch(() => {});
      }
      if (!(error instanceof Refuse)) throw error;
      const routine = error.failed ? "trypact_fail" : "trypact_refuse";
      return fence.transact(call, (session) => session.call(routine, body, error.reason));
    }
  }
}

function callOf(body: string, traceparent: string | undefined): Call<unknown> {
  const { shared_results = [], ...fields } = parse(body) as Body;
  const results = new Map(shared_results.map((shared) => [shared.branch_id, shared.result]));
  const resultOf = (branchId: string, convert = (result: any) => result) => {
    const result = results.get(branchId);
    if (result !== undefined) return convert(parse(result));
    throw new Error(
      `the call has not received a result of "${branchId}"; that branch needs share_result, a ` +
        `place in the \`after\` of "${fields.branch_id}", and a successful Try with a result in JSON`,
    );
  };
  return { ...fields, traceparent, resultOf, hasResultOf: (branchId) => results.has(branchId) };
}

/** Returns the call with the payload that the action's `parse` returns. */
async function parsed<C>(route: Route<C>, call: Call<unknown>): Promise<Call<unknown>> {
  try {
    return route.parse ? { ...call, payload: await route.parse(call.payload) } : call;
  } catch (error) {
    if (error instanceof Refuse) throw error;
    // A repetition would have the same payload, so this is a refusal.
    throw new Refuse(`invalid payload: ${(error as Error)?.message ?? error}`, true);
  }
}

const REFUSE_INSTEAD = "to refuse, throw new Refuse(reason)";
const RETRY_INSTEAD = "to be called again, throw new RetryLater(seconds)";
const STAYS_PENDING = "the operation stays pending; to refuse, pass new Refuse(reason)";

/** Throws if a result reads as a failure, because the operation would count as done. */
function rejectFalse(result: unknown, remedy: string): void {
  const value = result instanceof Expiring ? result.result : result;
  if (value === false || (value as { ok?: unknown } | null)?.ok === false) {
    throw new TypeError(`the result is false, which is no success; ${remedy}`);
  }
}

/** Reads a body, but stops after the limit. */
async function read(chunks: Chunks): Promise<Buffer> {
  const parts: Uint8Array[] = [];
  let size = 0;
  for await (const chunk of chunks) {
    parts.push(chunk);
    if ((size += chunk.length) > BODY_BYTES_MAX) break;
  }
  return Buffer.concat(parts);
}

function replyWith(answer: string | null): Reply {
  const keys = JSON.parse(`${answer}`) as object;
  const status = "error" in keys ? 500 : "pending" in keys ? 202 : 200;
  return [status, { "content-type": "application/json" }, `${answer}`];
}
