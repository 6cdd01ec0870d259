import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";

import { parse, stringify } from "./json.js";
import type { Key } from "./participant.js";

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
}

export interface DecisionOptions extends RequestOptions {
  /** Messages and notices. */
  deliveries?: Branch[];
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

/** A transaction whose branches are added one by one. */
export interface Interactive {
  xid: string;
  /** Adds a branch, and returns the result of its Try. It can be repeated only after an error. */
  try(branch: Branch, options?: RequestOptions): Promise<unknown>;
  /** Decides Confirm, and returns the confirmed transaction. */
  commit(options?: DecisionOptions): Promise<Transaction>;
  /** Decides Cancel. Throws if the decision is Confirm. */
  rollback(reason?: string, options?: DecisionOptions): Promise<Transaction>;
}

/**
 * A final response of the coordinator. Only an error with a `transaction` means that the
 * transaction is cancelled. Any other rejects this request, but not earlier ones with the same xid.
 */
export class TrypactError extends Error {
  override readonly name = "TrypactError";

  constructor(
    readonly xid: string,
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

/** The request may have had its effect, or may still have it. Repeat it with this xid. */
export class OutcomeUnknown extends Error {
  override readonly name = "OutcomeUnknown";

  constructor(
    readonly xid: string,
    address: string,
    cause: unknown,
  ) {
    // The message of fetch is only "fetch failed".
    const inner = (cause as { cause?: { code?: string } } | undefined)?.cause;
    const why = `the coordinator at ${address}: ${inner?.code ?? inner ?? cause}`;
    super(`the outcome of ${xid} is unknown (${why}); repeat the request with this xid`, { cause });
  }
}

/**
 * Starts transactions. Its methods repeat their request until the outcome is known or their signal
 * aborts. A failed request throws a TrypactError or an OutcomeUnknown.
 */
export class Client {
  readonly #url: string;
  readonly #headers = new Headers({ "content-type": "application/json" });

  /** The defaults are TRYPACT_URL, or else the address of `trypact dev`, and TRYPACT_TOKEN. */
  constructor({ url = process.env.TRYPACT_URL, token = process.env.TRYPACT_TOKEN } = {}) {
    this.#url = (url || "http://127.0.0.1:7080").replace(/\/$/, "");
    if (!/^https?:\/\/[^@/]+(\/|$)/.test(this.#url)) {
      throw new TypeError("trypact: the coordinator's URL is invalid; allowed: http(s)://HOST");
    }
    if (token) this.#headers.set("authorization", `Bearer ${token}`);
  }

  /** Runs a one-shot transaction, and returns it when it is confirmed. */
  async execute(name: string, branches: Branch[], options: TransactionOptions = {}) {
    if (!branches.length) throw new TypeError("trypact: execute needs at least one branch");
    const { xid = randomUUID(), signal, ...fields } = options;
    return this.#send("PUT", [xid], { ...fields, name, branches }, signal);
  }

  /** Starts an interactive transaction, which is cancelled unless it is committed in time. */
  async begin(name: string, options: TransactionOptions = {}): Promise<Interactive> {
    const { xid = randomUUID(), signal, ...fields } = options;
    await this.#send("PUT", [xid], { ...fields, name }, signal);
    // The id of each branch -> whether its Try has failed. The commit names these branches too, so
    // that the transaction cannot commit without them.
    const failed = new Map<string, boolean>();
    return {
      xid,
      try: async ({ id: given, ...branch }, { signal } = {}) => {
        const id = given ?? branch.action?.split(".")[1] ?? "";
        // The coordinator would take an equal branch for a repetition, and run only the first.
        if (failed.get(id) === false) {
          throw new TypeError(`trypact: the branch ${id} exists; give each branch its own id`);
        }
        failed.set(id, false);
        try {
          const path: Path = [xid, "branches", id];
          const body = await this.#send<{ result: unknown }>("PUT", path, branch, signal, "result");
          return body.result;
        } catch (error) {
          failed.set(id, true);
          throw error;
        }
      },
      commit: ({ deliveries, signal } = {}) =>
        this.#send("POST", [xid, "commit"], { branches: [...failed.keys()], deliveries }, signal),
      rollback: (reason, { deliveries, signal } = {}) =>
        this.#send("POST", [xid, "rollback"], { reason, deliveries }, signal),
    };
  }

  /** Returns the state of a transaction. */
  get(xid: string, { signal }: RequestOptions = {}): Promise<Transaction> {
    return this.#send("GET", [xid], undefined, signal);
  }

  /** Reports the answer of a pending operation. `Participant.complete` calls this method. */
  async report(key: Key, answer: object, { signal }: RequestOptions = {}): Promise<void> {
    const path: Path = [key.xid, "branches", key.branch_id, "report"];
    await this.#send("POST", path, { ...answer, operation: key.operation }, signal, "accepted");
  }

  /** Repeats a request until its outcome is known. The body of a success has the field `field`. */
  async #send<T = Transaction>(
    method: string,
    path: Path,
    value: unknown,
    signal = AbortSignal.timeout(DEFAULT_DEADLINE_MS),
    field = "decision",
  ): Promise<T> {
    const [xid] = path;
    const url = `${this.#url}/v1/transactions/${path.map(encodeURIComponent).join("/")}`;
    const request = { method, body: value === undefined ? null : stringify(value) };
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
        if (status < 500 && status !== 408 && status !== 429) {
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
      const fixed = { headers: this.#headers, redirect: "manual" } as const;
      const response = await fetch(url, { ...request, ...fixed, signal: controller.signal });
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

type Path = [xid: string, ...rest: string[]];

interface Attempt {
  status: number;
  type?: string;
  retryAfterMs: number;
  body?: any;
  /** Why the outcome is unknown, unless the response is a success or a problem. */
  cause?: unknown;
}
