import { AsyncLocalStorage } from "node:async_hooks";
import { createHmac } from "node:crypto";

import type { Branch, RequestOptions, Transaction } from "./client.js";
import { OutcomeUnknown, TrypactError } from "./errors.js";
import { parse, stringify } from "./json.js";

// A rollback only saves time, because the deadline has the same effect.
const ROLLBACK_TIMEOUT_MS = 5000;

/** The work that the running code belongs to. */
export const scope = new AsyncLocalStorage<{
  transaction?: ActiveTransaction;
  isHandler?: boolean;
  traceparent?: string;
}>();

/** Repeats a request about one transaction. The body of a success has the field `field`. */
export type Send = <T = Transaction>(
  method: string,
  path: string[],
  body: object,
  options?: RequestOptions & { field?: string },
) => Promise<T>;

/** A call to a service that joins. The transaction cannot commit until the call has a status. */
export interface OutgoingCall {
  /** With the same headers, a repeated call adds no other branches. */
  headers: Record<string, string>;
  /** Records the HTTP status. After 408 and 5xx the call may have run, so it prevents a commit. */
  setStatus(status: number): void;
}

/** A transaction to which its initiator, or a service that has joined it, adds branches. */
export abstract class ActiveTransaction {
  protected readonly branchIds = new Set<string>();
  /** Each Try ("id") or call ("id/") without a result -> the reason. They prevent the commit. */
  protected readonly unsettled = new Map<string, string>();
  readonly #failedIds = new Set<string>();
  /** The id of each outgoing call -> whether it has succeeded. */
  readonly #calls = new Map<string, boolean>();
  readonly #secret: string;
  protected hasEnded = false;
  /** The incoming call of a joined service. */
  protected readonly call: { call_id?: string; secret?: string } = {};

  /** The `prefix` begins the ids of a joined service, so that they are unique in all services. */
  constructor(
    readonly xid: string,
    protected readonly request: Send,
    private readonly prefix: string,
    secret: string | undefined,
    private readonly traceparent: string | undefined,
  ) {
    this.#secret = secret ?? "";
  }

  /** Adds a branch, and returns the result of its Try. It can be repeated only after an error. */
  async try({ id: given, ...branch }: Branch, { signal }: RequestOptions = {}): Promise<unknown> {
    if (branch.topic || branch.kind === "message" || branch.kind === "notice") {
      throw new TypeError("trypact: a message or notice has no Try; the initiator uses send");
    }
    const id = this.prefix + (given ?? verbOf(branch));
    this.requireOpen();
    if (!this.#failedIds.delete(id)) this.addId(id);
    this.unsettled.set(id, `the Try of ${id} has no result`);
    const after = branch.after?.map((earlier) => this.prefix + earlier);
    const body = { ...branch, after, ...this.call };
    try {
      const options = { signal, field: "result" };
      const answer = await this.request<{ result: unknown }>(
        "PUT",
        ["branches", id],
        body,
        options,
      );
      this.unsettled.delete(id);
      return answer.result;
    } catch (error) {
      this.#failedIds.add(id);
      this.unsettled.set(id, `the Try of ${id} has failed: ${error}`);
      throw error;
    }
  }

  /** Starts a call for a client other than `fetch`. To repeat a call, give both the same `name`. */
  outgoing(name?: string): OutgoingCall {
    this.requireOpen();
    const id = name ? this.prefix + name : freeId(`${this.prefix}call`, this.#calls);
    this.#calls.set(id, false);
    this.unsettled.set(`${id}/`, `the call ${id} has no response`);
    const headers: Record<string, string> = { "trypact-xid": this.xid, "trypact-call": id };
    if (this.#secret) {
      // Each part of the id derives a secret, so that a service can join only its own call.
      const parts = id.slice(this.prefix.length).split("/");
      headers["trypact-secret"] = parts.reduce(deriveSecret, this.#secret);
    }
    if (this.traceparent) headers.traceparent = this.traceparent;
    const setStatus = (status: number) => {
      this.#calls.set(id, status < 400);
      // After other statuses, such as those of a proxy, the service may still work on the request.
      if (status >= 200 && status < 500 && status !== 408) this.unsettled.delete(`${id}/`);
      else this.unsettled.set(`${id}/`, `the call ${id} has the status ${status}`);
    };
    return { headers, setStatus };
  }

  protected within<R>(block: (transaction: this) => Promise<R>): Promise<R> {
    return scope.run({ transaction: this, traceparent: this.traceparent }, block, this);
  }

  /** Accepts no more branches and calls, and returns their ids unless one has no result. */
  protected end(): { branches: string[]; calls?: string[] } {
    this.hasEnded = true;
    if (this.unsettled.size) {
      const detail = `this run cannot commit: ${[...this.unsettled.values()].join("; ")}`;
      throw new TrypactError(this.xid, 0, "TRY_UNSETTLED", detail);
    }
    const calls = [...this.#calls].filter(([, isDone]) => isDone).map(([id]) => id);
    return { branches: [...this.branchIds], calls: calls.length ? calls : undefined };
  }

  /** Requests a Cancel. An error is only logged, so that it does not hide that of the block. */
  protected async abandon(path: string[], body: object, field?: string): Promise<void> {
    this.hasEnded = true;
    const signal = AbortSignal.timeout(ROLLBACK_TIMEOUT_MS);
    await this.request("POST", path, body, { signal, field }).catch((error) =>
      console.warn("trypact: %s could not be rolled back: %s", this.xid, `${error}`),
    );
  }

  protected addId(id: string): void {
    // The coordinator would take an equal branch for a repetition, and run only the first.
    if (this.branchIds.has(id)) {
      throw new TypeError(`trypact: the branch ${id} exists; give each branch its own id`);
    }
    this.branchIds.add(id);
  }

  protected requireOpen(): void {
    if (this.hasEnded) {
      throw new TypeError(`trypact: the block of ${this.xid} has ended; await its work inside it`);
    }
  }
}

/** The transaction of an initiator, whose branches are added one by one. */
export class Interactive extends ActiveTransaction {
  readonly #deliveries: (Branch & { id: string })[] = [];

  /** `Client.begin` and `Client.run` create it from the fields with which they have started it. */
  constructor(
    xid: string,
    request: Send,
    private readonly start: object,
    secret?: string,
    traceparent?: string,
  ) {
    super(xid, request, "", secret, traceparent);
  }

  /**
   * Adds a message, or a branch of the kind "notice", which is delivered after the decision. If it
   * follows a Cancel, the coordinator stores it at once, so that a crash cannot lose it. The
   * branches in its `after` must then exist.
   */
  async send(message: Branch, { signal }: RequestOptions = {}): Promise<void> {
    this.requireOpen();
    const id = message.id ?? freeId(verbOf(message), this.branchIds);
    // A copy, because the caller may change the payload before the commit.
    const delivery = { ...(parse(stringify(message), true) as Branch), id };
    this.addId(delivery.id);
    this.#deliveries.push(delivery);
    if ((delivery.on ?? "confirm") === "confirm") return;
    const body = { ...this.start, deliveries: [delivery] };
    await this.request("PUT", [], body, { signal }).catch((error) => {
      // A repetition after an error needs the same id, or it is delivered twice.
      this.#deliveries.splice(this.#deliveries.indexOf(delivery), 1);
      this.branchIds.delete(id);
      throw error;
    });
  }

  /** Decides Confirm with further messages or notices, and returns the confirmed transaction. */
  async commit(options: RequestOptions & { deliveries?: Branch[] } = {}): Promise<Transaction> {
    const { deliveries = [], signal } = options;
    for (const message of deliveries) await this.send(message, { signal });
    const body = { ...this.end(), deliveries: this.#deliveries };
    return this.request("POST", ["commit"], body, { signal });
  }

  /** Decides Cancel. Throws if the decision is Confirm. */
  rollback(reason = "", { signal }: RequestOptions = {}): Promise<Transaction> {
    this.hasEnded = true;
    return this.request("POST", ["rollback"], { reason: shorten(reason) }, { signal });
  }

  /** Runs the block, and then commits or rolls back, as `Client.run` describes. */
  async run<R>(block: (transaction: this) => Promise<R>, options?: RequestOptions): Promise<R> {
    let isCommitting = false;
    try {
      const value = await this.within(block);
      isCommitting = true;
      await this.commit(options);
      return value;
    } catch (error) {
      if (!(isCommitting && error instanceof OutcomeUnknown)) {
        await this.abandon(["rollback"], { reason: shorten(`${error}`) });
      }
      throw error;
    }
  }
}

/** The transaction of an incoming call, in the service that has joined it. */
export class JoinedCall extends ActiveTransaction {
  protected override readonly call: { call_id: string; secret?: string };

  constructor(xid: string, request: Send, id: string, secret?: string, traceparent?: string) {
    super(xid, request, `${id}/`, secret, traceparent);
    this.call = { call_id: id, secret };
  }

  /** Runs the block, and then ends the call. A commit does not cover its branches before that. */
  async run<R>(block: (transaction: ActiveTransaction) => Promise<R>): Promise<R> {
    const { call_id, secret } = this.call;
    const path = ["calls", call_id, "end"];
    try {
      const value = await this.within(block);
      await this.request("POST", path, { ...this.end(), secret }, { field: "ended" });
      return value;
    } catch (error) {
      this.hasEnded = true;
      if (this.branchIds.size || this.unsettled.size || this.end().calls) {
        const failure = shorten(`in call ${call_id}: ${error}`);
        await this.abandon(path, { failure, secret }, "ended");
      }
      throw error;
    }
  }
}

/**
 * Returns a `fetch` that passes the transaction of the enclosing `Client.run` or `Client.join` on
 * to the called service. Outside of a transaction it changes nothing, and in a handler it throws.
 * To repeat a call, give both requests the same header `trypact-call`.
 */
export function propagating(base: typeof fetch = fetch): typeof fetch {
  return async (input, init) => {
    const { transaction, isHandler } = scope.getStore() ?? {};
    if (isHandler) {
      throw new TypeError(
        "trypact: a handler cannot propagate its transaction, because it holds the locks of a " +
          "local transaction; make the call in the service that joins, or in the initiator. For " +
          "a call that needs no transaction, use the plain fetch",
      );
    }
    if (!transaction) return base(input, init);
    const headers = new Headers(init?.headers ?? (input as Request).headers);
    // With an xid, the headers were copied from an incoming request.
    const name = headers.has("trypact-xid") ? null : headers.get("trypact-call");
    const call = transaction.outgoing(name ?? undefined);
    for (const [header, value] of Object.entries(call.headers)) {
      if (header !== "traceparent" || !headers.has(header)) headers.set(header, value);
    }
    const response = await base(input, { ...init, headers });
    call.setStatus(response.status);
    return response;
  };
}

function deriveSecret(secret: string, part: string): string {
  return createHmac("sha256", secret).update(part).digest("hex").slice(0, 32);
}

function verbOf({ action, topic }: Branch): string {
  return (action ?? topic ?? "").split(".").at(-1)!;
}

function freeId(wanted: string, used: { has(id: string): boolean }): string {
  let id = wanted;
  for (let number = 2; used.has(id); number++) id = `${wanted}-${number}`;
  return id;
}

/** Cuts a reason to the coordinator's limit of 1 KiB, without characters that it rejects. */
function shorten(reason: string): string {
  return reason.slice(0, 300).replace(/[\0\p{Cs}]/gu, "?");
}
