// A call as its handler sees it, and as the coordinator sends it.

import { parse, stringify } from "./json.js";
import { type Kind, participantOf } from "./transaction.js";

/** The phase of a branch for which the coordinator calls a handler. */
export type Operation = "try" | "confirm" | "cancel" | "deliver";

/** Why a transaction was cancelled. "withdrawn" means that its initiator has cancelled it. */
export type Cause = "expired" | "withdrawn" | "refused" | "failed" | "operator";

/** What an external handler receives in place of a connection. */
export interface Effect {
  /**
   * "nothing" in the first run of a Try or Deliver, "done" in the first run of a Confirm or Cancel
   * after a successful Try, and "unknown" if an earlier run may have had an effect.
   */
  state: "nothing" | "done" | "unknown";
  /**
   * The same in all runs of this operation. It is the idempotency key of a handler that calls one
   * endpoint.
   */
  key: string;
  /**
   * The same in the Try, the Confirm and the Cancel. Derive an idempotency key for each endpoint
   * from it, as in `${effect.branch}/refund`. It is not an xid. Like `key`, it begins with a prefix
   * that differs between installations.
   */
  branch: string;
  /**
   * Aborts at 90% of the call timeout in a Deliver, and in a Try that a Cancel can follow. Pass it
   * to each request, so that the handler does not run beside its Cancel or the next message.
   */
  signal: AbortSignal;
}

/** Identifies an operation. Store it to complete a pending operation. */
export interface Key {
  xid: string;
  branchId: string;
  operation: Operation;
  /** With several databases, the name of the branch's database. */
  database?: string;
  /**
   * 1 in the handler of a Confirm, Cancel or Deliver, and one more after each completion as refused.
   * It keeps a late completion of a refused run from ending the next run. Without it, a completion
   * ends any run.
   */
  runNumber?: number;
}

/** A call of the coordinator, with a payload of type P. */
export interface Call<P> extends Key {
  action: string;
  kind: Kind;
  /** 1 for the first call of this operation. */
  attempt: number;
  /** How long the coordinator waits for the answer before it retries the call. */
  timeoutMs: number;
  /** For a Deliver, the decision of the transaction. */
  decision: "confirm" | "cancel" | null;
  /**
   * For a Cancel, and for a Deliver after the decision Cancel, why the transaction was cancelled.
   * A coordinator before 0.9.0 sends none.
   */
  cause?: Cause;
  /** The name of the token that started the transaction. */
  initiator: string;
  /** The initiator's option `metadata`, such as the tenant. */
  metadata: Record<string, string>;
  /** The W3C trace context of the call. */
  traceparent: string | undefined;
  /** The branch's payload, as the action's `parse` has returned it. */
  payload: P;
  /**
   * In a Confirm, a Cancel or an external Try, returns the result of the branch's Try, or else its
   * provisional result, or else null. `parse` checks that value.
   */
  tryResult<R = unknown>(parse?: (result: any) => R): Promise<R>;
  /**
   * Returns the shared result of another branch, which `parse` checks and converts. Each call has
   * the results of the branches in its `after`. A Confirm also has those of the branches that name
   * it in theirs, such as the payment of an order, except the steps after a pivot. Throws if the
   * result is missing.
   */
  resultOf<R = unknown>(branchId: string, parse?: (result: any) => R): R;
  /** Whether the call has a step's result. After a Cancel, a message lacks that of a failed one. */
  hasResultOf(branchId: string): boolean;
  /**
   * Calls a function after the handler's local transaction commits or rolls back. Use it instead of
   * `finally` to release a lock or to evict a cache, because the commit follows the handler's end.
   * The functions are awaited before the call is answered, the last one first. An error is logged.
   * In an external handler, they run after the outcome is stored.
   */
  afterTransaction(callback: () => unknown): void;
}

/** A call before its local transaction has begun, as the option `database` receives it. */
export type ArrivedCall<P = unknown> = Omit<Call<P>, "tryResult" | "afterTransaction">;

/**
 * A call without its payload, for which {@link LocalTransactions.run} opens a transaction. For a
 * completion, it is the key that was passed to `complete`. For a batch, it has no xid and no branch.
 *
 * A request that reads or cleans the fence, or skips a branch, has the operation "inspect", and a
 * `participant` instead of a branch. Its transaction may write, so it must not be read-only or run
 * on a replica.
 */
export interface Envelope {
  operation: Operation | "inspect";
  participant?: string;
  xid?: string;
  branchId?: string;
  action?: string;
  database?: string;
  metadata?: Record<string, string>;
}

/** @internal */
export type LockWait = "long" | "short";

/** The operations that the routines answer without a handler. */
const FOR_FENCE = ["inspect", "list_expired", "delete_expired", "skip"] as const;

/** The fields that the library reads. All others only pass through to the routines. */
interface WireFields {
  xid: string;
  branch_id: string;
  action: string;
  kind: Kind;
  operation: Operation | (typeof FOR_FENCE)[number];
  attempt: number;
  timeout_ms: number;
  decision: Call<unknown>["decision"];
  cause?: Cause;
  initiator: string;
  database?: string;
  participant?: string;
  not_after?: string | null;
  fence_id?: string;
  tried?: boolean;
  no_cancel?: boolean;
  follows_pivot?: boolean;
  slow_commit?: boolean;
  slow_commit_ms?: number;
  /** The trace parent of a call in a batch, where one header cannot serve all calls. */
  trace_parent?: string;
}

interface WireCall extends WireFields {
  shared_results?: { branch_id: string; result: string }[];
  omitted_results?: { branch_id: string }[];
  metadata: Record<string, string>;
  payload: unknown;
}

/** The decoded body of a call, or of a request to the fence. @internal */
export class CallRequest {
  readonly call: ArrivedCall;
  readonly participant: string;
  readonly isForFence: boolean;
  readonly isSkip: boolean;
  /** Whether this is a Cancel whose Try has answered OK or pending. */
  readonly wasTried: boolean;
  /** Whether this is the Try of a pivot, or of a step after it. */
  readonly hasNoCancel: boolean;
  /** Whether the call lacks the fields that trypact_ok reads, unlike trypact_ok_fields. */
  readonly isOrdinary: boolean;
  /** Whether a refusal would cancel the transaction, unlike in a replay or after a pivot. */
  readonly canDecide: boolean;
  /** The JSON that a handler can read, whose secret fields no log may show. */
  readonly documents: string[];
  readonly #fields: WireFields;
  readonly #body: string;
  #areInputsTaken = false;

  /** Throws if the body is not a JSON object. */
  constructor(body: string, traceparent: string | undefined) {
    const wire = parse(body) as WireCall;
    const { shared_results = [], omitted_results = [], metadata, payload, ...fields } = wire;
    this.#fields = fields;
    this.#body = body;
    this.isForFence = FOR_FENCE.some((name) => name === fields.operation);
    this.isSkip = fields.operation === "skip";
    this.participant = this.isForFence ? `${fields.participant}` : participantOf(fields.action);
    this.wasTried = fields.tried === true;
    this.hasNoCancel = fields.no_cancel === true;
    this.isOrdinary = !["replay", "rehearsal", "slow_commit"].some((name) => name in fields);
    this.canDecide = this.isOrdinary && fields.follows_pivot !== true;
    const results: SharedResults = new Map();
    for (const { branch_id, result } of shared_results) results.set(branch_id, result);
    for (const { branch_id } of omitted_results) results.set(branch_id, null);
    this.documents = [body, ...shared_results.map((shared) => shared.result)];
    this.call = {
      xid: fields.xid,
      branchId: fields.branch_id,
      action: fields.action,
      kind: fields.kind,
      operation: fields.operation as Operation,
      attempt: fields.attempt,
      timeoutMs: fields.timeout_ms,
      decision: fields.decision,
      cause: fields.cause,
      initiator: fields.initiator,
      database: fields.database,
      metadata,
      traceparent: traceparent ?? fields.trace_parent,
      payload,
      resultOf: (branchId, convert = (result) => result) =>
        convert(sharedResult(results, branchId, fields.branch_id)),
      hasResultOf: (branchId) => results.has(branchId),
    };
  }

  /** Returns the inputs for one run of the handler, without the changes of an earlier run. */
  takeInputs(): Pick<WireCall, "payload" | "metadata"> {
    const { payload, metadata } = this.#areInputsTaken
      ? (parse(this.#body) as WireCall)
      : this.call;
    this.#areInputsTaken = true;
    return { payload, metadata };
  }

  /**
   * How long `trypact conformance` delays an external handler, so that the Cancel overtakes it. It
   * is 0 for all other calls.
   */
  get conformancePauseMs(): number {
    const { slow_commit, slow_commit_ms = 0 } = this.#fields;
    return slow_commit ? Math.min(Math.max(slow_commit_ms, 150), 2000) : 0;
  }

  /** The fields that are equal in all calls of a batch. */
  get sharedFields(): string {
    const { action, kind, operation, database, fence_id, timeout_ms } = this.#fields;
    return stringify({ action, kind, operation, database, fence_id, timeout_ms });
  }

  get envelope(): Envelope {
    const { database } = this.call;
    if (!this.isForFence) return { ...this.call };
    return { operation: "inspect", participant: this.participant, database };
  }

  /**
   * Returns the argument CALL of the fence's routines. It lacks the application's data, which could
   * have characters or sizes that the database rejects, and would then block a Cancel.
   */
  forRoutines(lockWait?: LockWait): string {
    return stringify({ ...this.#fields, lock_wait: lockWait, payload: null });
  }

  /** Returns the arguments of trypact_enter_fields. */
  enteringFields(lockWait: LockWait): string[] {
    const { xid, branch_id, action, kind, operation } = this.#fields;
    const { not_after, tried, fence_id, timeout_ms } = this.#fields;
    const optional = [not_after, tried, fence_id, timeout_ms, lockWait];
    return [xid, branch_id, action, kind, operation, ...optional].map((it) => `${it ?? ""}`);
  }
}

/** The JSON of each shared result by branch id, or null if the call could not carry it. */
type SharedResults = Map<string, string | null>;

function sharedResult(results: SharedResults, branchId: string, ownId: string): unknown {
  const result = results.get(branchId);
  if (result === null) {
    throw new Error(
      `the result of "${branchId}" was omitted from this call, because the shared results are ` +
        "too large together, or because it is not JSON; share a smaller JSON result",
    );
  }
  if (result !== undefined) return parse(result);
  throw new Error(
    `the call has not received a result of "${branchId}"; that branch needs shareResult, a ` +
      `successful Try, and a place in the \`after\` of "${ownId}", or for a Confirm the reverse`,
  );
}
