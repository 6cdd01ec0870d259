import { randomUUID } from "node:crypto";
import { readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";

import { OutcomeUnknown, TrypactError } from "./errors.js";
import { type ActiveTransaction, Interactive, JoinedCall } from "./interactive.js";
import type { Send } from "./interactive.js";
import { parse, stringify } from "./json.js";
import type { Key } from "./participant.js";
import { incomingCallOf } from "./propagation.js";
import { scope } from "./run.js";

const DEFAULT_DEADLINE_MS = 60_000;
// The coordinator responds within 30 s, so a longer silence means a dead connection.
const ATTEMPT_TIMEOUT_MS = 35_000;

/** A branch, which needs an `action` or a `topic`. */
export interface Branch {
  action?: string;
  topic?: string;
  payload?: unknown;
  /** By default the verb of the action. */
  id?: string;
  kind?: "tcc" | "saga" | "message" | "notice";
  after?: string[];
  on?: string;
  delay_ms?: number;
  pivot?: boolean;
  attempts_max?: number;
  retry_for_ms?: number;
  /** Passes the result of the Try to the branches that name this one in `after`. */
  share_result?: boolean;
}

export interface RequestOptions {
  /** Ends the repetitions; by default after one minute. */
  signal?: AbortSignal;
}

export interface TransactionOptions extends RequestOptions {
  /** The idempotency key; generated if missing. */
  xid?: string;
  timeout_ms?: number;
  labels?: Record<string, string>;
  metadata?: Record<string, string>;
  /** The W3C traceparent for the participants; by default that of the joined or handled call. */
  traceparent?: string;
  /** Permits this transaction inside the block of another, whose rollback will not undo it. */
  independent?: boolean;
}

/** A request of node:http, Express, Fastify or the Fetch API. */
export interface IncomingRequest {
  headers: Headers | Record<string, string | string[] | undefined>;
  res?: { headersSent: boolean; statusCode?: number };
}

/** The state of a transaction. */
export interface Transaction {
  xid: string;
  name: string;
  state: string;
  decision: "undecided" | "confirm" | "cancel";
  reason: string;
  refused_branch_id: string;
  failed_branch_id: string;
  branches: ({ result: unknown } & Record<"id" | "kind" | "action" | "state" | "reason", string>)[];
}

/**
 * Starts transactions. Its methods repeat their request until the outcome is known or their signal
 * aborts. A failed request throws a TrypactError or an OutcomeUnknown.
 */
export class Client {
  readonly #url: string;
  readonly #token: string;
  readonly #tokenFile: string | undefined;

  /**
   * The defaults are TRYPACT_URL, or else the address of `trypact dev`, and TRYPACT_TOKEN_FILE or
   * else TRYPACT_TOKEN. The file is read for each request, so that it can be replaced.
   */
  constructor({ url = process.env.TRYPACT_URL, token }: { url?: string; token?: string } = {}) {
    this.#url = (url || "http://127.0.0.1:7080").replace(/\/$/, "");
    if (!/^https?:\/\/[^@/]+(\/|$)/.test(this.#url)) {
      throw new TypeError("trypact: the coordinator's URL is invalid; allowed: http(s)://HOST");
    }
    this.#token = token ?? process.env.TRYPACT_TOKEN ?? "";
    this.#tokenFile = token === undefined ? process.env.TRYPACT_TOKEN_FILE : undefined;
  }

  /** Runs a one-shot transaction, and returns it when it is confirmed. */
  async execute(name: string, branches: Branch[], options: TransactionOptions = {}) {
    if (!branches.length) throw new TypeError("trypact: execute needs at least one branch");
    const { xid, signal, traceparent, ...fields } = startOf(options);
    return this.#send("PUT", [xid], { ...fields, name, branches }, { signal, traceparent });
  }

  /**
   * Runs a block in an interactive transaction, which a `propagating` fetch passes on. It commits
   * if the block returns, and rolls back if the block throws. The block's value is returned only if
   * the transaction is confirmed. The commit throws CALL_NOT_JOINED if a call has succeeded
   * although its service has not joined.
   */
  async run<R>(name: string, options: TransactionOptions, block: (tx: Interactive) => Promise<R>) {
    return (await this.begin(name, options)).run(block, options);
  }

  /** Starts an interactive transaction, which is cancelled unless it is committed in time. */
  async begin(name: string, options: TransactionOptions = {}): Promise<Interactive> {
    const { xid, signal, traceparent, ...fields } = startOf(options);
    const start = { ...fields, name };
    const begun = await this.#send<{ secret?: string }>("PUT", [xid], start, {
      signal,
      traceparent,
    });
    return new Interactive(xid, this.#sender(xid), start, begun.secret, traceparent);
  }

  /**
   * Runs a block in the transaction of an incoming request. It throws NO_TRANSACTION if the request
   * carries none, and INVALID_ARGUMENT if its headers are malformed.
   *
   * If the block succeeds, the coordinator stores a receipt, without which the caller cannot commit.
   * So respond only after this method has returned. The block fails if it throws, returns an `Error`
   * or a `Response` with a status of 400 or above, or sets such a status in Express. This cancels
   * the transaction if the block has added to it, even if the caller ignores the response.
   */
  async join<R>(request: IncomingRequest, block: (tx: ActiveTransaction) => Promise<R>) {
    const call = incomingCallOf(request.headers);
    // The inner block would leave a receipt, even if the outer block fails afterwards.
    const outer = scope.getStore()?.run;
    if (outer?.xid === call.xid && outer.callId === call.id) {
      throw new TypeError(
        `trypact: this code has already joined the call ${call.id} of ${call.xid}; use the ` +
          "transaction of the enclosing block",
      );
    }
    const checkedBlock = async (tx: ActiveTransaction) => {
      const value = await block(tx);
      if (value instanceof Error) throw value;
      // The caller could commit before the end of the call, and would then fail only sometimes.
      if (request.res?.headersSent) throw new TypeError("trypact: respond after join, not in it");
      return value;
    };
    const statusOf = (value: R) =>
      value instanceof Response ? value.status : (request.res?.statusCode ?? 200);
    return new JoinedCall(call, this.#sender(call.xid)).run<R>(checkedBlock, statusOf);
  }

  /** Returns the state of a transaction. */
  get(xid: string, { signal }: RequestOptions = {}): Promise<Transaction> {
    return this.#send("GET", [xid], undefined, { signal });
  }

  /**
   * Returns the xid for an operation that may be tried again after a Cancel: the first of `key`,
   * `key~2`, `key~3` and so on that is not cancelled. So at most one attempt is confirmed.
   */
  async attempt(key: string, options?: RequestOptions): Promise<string> {
    // Such a key would start a second series of attempts, and each series could confirm one.
    if (/~\d+$/.test(key)) {
      throw new TypeError(
        `trypact: ${key} is the xid of an attempt; allowed: a key that does not end in ~NUMBER`,
      );
    }
    let xid = key;
    try {
      for (let number = 2; (await this.get(xid, options)).decision === "cancel"; number++) {
        xid = `${key}~${number}`;
      }
    } catch (error) {
      if ((error as TrypactError).code !== "UNKNOWN_TRANSACTION") throw error;
    }
    return xid;
  }

  /** Reports the answer of a pending operation. `Participant.complete` calls this method. */
  async report(
    key: Key,
    answer: object,
    { signal }: RequestOptions = {},
  ): Promise<{ cancelsDeclined: boolean }> {
    const path: Path = [key.xid, "branches", key.branch_id, "report"];
    const body = { ...answer, operation: key.operation };
    const options = { signal, field: "accepted" };
    const reply = await this.#send<{ cancels_declined?: boolean }>("POST", path, body, options);
    return { cancelsDeclined: reply.cancels_declined === true };
  }

  #sender(xid: string): Send {
    return (method, path, body, options) => this.#send(method, [xid, ...path], body, options);
  }

  async #headers(traceparent?: string): Promise<Headers> {
    const headers = new Headers({ "content-type": "application/json" });
    const token = this.#tokenFile
      ? await readFile(this.#tokenFile, "utf8").catch((cause) => {
          throw new Error(`trypact: TRYPACT_TOKEN_FILE: ${cause}; allowed: a readable file`);
        })
      : this.#token;
    if (token.trim()) headers.set("authorization", `Bearer ${token.trim()}`);
    if (traceparent) headers.set("traceparent", traceparent);
    return headers;
  }

  /** Repeats a request until its outcome is known. The body of a success has the field `field`. */
  async #send<T = Transaction>(
    method: string,
    path: Path,
    value: unknown,
    options: RequestOptions & { field?: string; traceparent?: string } = {},
  ): Promise<T> {
    const { signal = AbortSignal.timeout(DEFAULT_DEADLINE_MS), field = "decision" } = options;
    const [xid] = path;
    const url = `${this.#url}/v1/transactions/${path.map(encodeURIComponent).join("/")}`;
    const text = value === undefined ? null : stringify(value);
    const request = { method, body: text, headers: await this.#headers(options.traceparent) };
    const unknown = (cause: unknown) => new OutcomeUnknown(xid, this.#url, cause);
    let mayHaveEffect = false;
    for (let backoffMs = 50; ; backoffMs = Math.min(2 * backoffMs, 2000)) {
      const { status, type, retryAfterMs, body, cause } = await this.#attempt(url, request, signal);
      if (status === 200 && type === "application/json" && body?.[field] !== undefined) return body;
      let error = cause;
      if (type === "application/problem+json" && typeof body?.code === "string") {
        const { code, detail, reason, transaction } = body;
        error = new TrypactError(xid, status, code, detail, reason, transaction);
        if (transaction || [409, 410, 422].includes(status)) throw error;
        // Waiting for a participant that is down would hold the reservations of other branches.
        const isDown = code === "PARTICIPANT_UNAVAILABLE";
        if (isDown || (status < 500 && status !== 408 && status !== 429)) {
          // A rejection, for example of an expired token, does not undo an earlier attempt.
          throw mayHaveEffect && method !== "GET" ? unknown(error) : error;
        }
      }
      mayHaveEffect ||= !(error instanceof TrypactError) || status >= 500;
      await sleep(retryAfterMs + Math.random() * backoffMs, null, { signal }).catch(() => {
        throw mayHaveEffect ? unknown(error) : error;
      });
    }
  }

  async #attempt(url: string, request: RequestInit, deadline: AbortSignal): Promise<Attempt> {
    const controller = new AbortController();
    const abort = () => controller.abort();
    const timer = setTimeout(abort, deadline.aborted ? 0 : ATTEMPT_TIMEOUT_MS);
    deadline.addEventListener("abort", abort);
    const attempt: Attempt = { status: 0, retryAfterMs: 0 };
    try {
      // A redirect could turn the request into a GET, whose status 200 confirms nothing.
      const init = { ...request, redirect: "manual", signal: controller.signal } as const;
      // If the global fetch is a propagating one, this request must not count as a call.
      const response = await scope.run({}, fetch, url, init);
      const status = (attempt.status = response.status);
      attempt.type = response.headers.get("content-type")?.split(";")[0];
      attempt.retryAfterMs = 1000 * (Number(response.headers.get("retry-after")) || 0);
      attempt.cause = status === 202 ? "still open" : `status ${status}, not from a coordinator`;
      if (attempt.type?.endsWith("json")) attempt.body = parse(await response.text());
    } catch (error) {
      attempt.cause = error;
    }
    clearTimeout(timer);
    deadline.removeEventListener("abort", abort);
    // Discards a body that was not read.
    abort();
    return attempt;
  }
}

/** Returns the options of a new transaction with their defaults. */
function startOf({ independent, xid = randomUUID(), ...options }: TransactionOptions) {
  const { run, traceparent } = scope.getStore() ?? {};
  if (run && !independent) {
    throw new TypeError(
      `trypact: this code already runs in the transaction ${run.xid}, whose rollback ` +
        "would not undo a second one; add the branches to it, or set `independent`",
    );
  }
  return { ...options, xid, traceparent: options.traceparent ?? traceparent };
}

type Path = [xid: string, ...rest: string[]];

interface Attempt {
  status: number;
  type?: string;
  retryAfterMs: number;
  body?: any;
  /** Why the outcome is unknown, unless the response is a success or a problem. */
  cause?: unknown;
}
