// Branches and transactions as an initiator sees them, and their forms on the wire.

import { checkDuration, checkOptions } from "./options.js";
import { freeId } from "./run.js";

/**
 * The kind of a branch. A tcc branch reserves and then confirms or cancels, and a saga step takes
 * effect at once and can be compensated. Messages and notices are delivered after the decision, and
 * a notice has a limited number of retries.
 */
export type Kind = "tcc" | "saga" | "message" | "notice";
/** The decision of a transaction. "confirm" and "cancel" never change. */
export type Decision = "undecided" | "confirm" | "cancel";
/** The decision after which a message or notice is delivered. */
export type DeliverOn = "confirm" | "cancel" | "any";
/** The state of a transaction. It is settled when it is "confirmed" or "cancelled". */
export type State = "trying" | "confirming" | "cancelling" | "confirmed" | "cancelled";
/** The state of a branch. */
export type BranchState =
  | "registered"
  | "trying"
  | "tried"
  | "refused"
  | "confirming"
  | "confirmed"
  | "cancelling"
  | "cancelled"
  | "delivering"
  | "delivered"
  | "undelivered"
  | "not_needed"
  | "skipped";

/** One step of a transaction, which needs an `action` or a `topic`. */
export interface Branch {
  /** The participant and its verb, such as "seats.book". */
  action?: string;
  /** Sends a message to each subscriber of this topic. */
  topic?: string;
  /** Any JSON value. Its keys are sent as they are. */
  payload?: unknown;
  /** The branch's id, which is unique in its transaction; by default the verb of the action. */
  id?: string;
  /** By default "tcc", or "message" for a topic and in `send`. */
  kind?: Kind;
  /** The ids of the branches that this one follows. */
  after?: readonly string[];
  /** The actions whose earlier branches this one follows, in `execute` and `start`. */
  afterActions?: readonly string[];
  /** The decision after which a message or notice is delivered; by default "confirm". */
  on?: DeliverOn;
  /** Delays a message or notice after the decision. */
  delayMs?: number;
  /**
   * Marks a saga step that cannot be compensated, so that its answer decides the transaction.
   * Without a `kind`, it is a saga step that runs after all tcc and saga branches listed before it.
   */
  pivot?: boolean;
  /** The number of failed calls after which a Try or a notice is given up. */
  attempts?: number;
  /** The time after which a failing Try or notice is given up. A pending answer restarts it. */
  retryForMs?: number;
  /**
   * Passes the result of the Try to the branches that name this one in `after`, and to the Confirms
   * of the branches in its own `after`.
   */
  shareResult?: boolean;
}

/** The field of a local pivot's branch that has its check. A spread copies it. @internal */
export const PIVOT_CHECK = Symbol("check of the local pivot");

/** Throws unless the pivot's database accepts a write. It gets the JSON of a call. @internal */
export type PivotCheck = (call: string) => Promise<void>;

/** The state of a transaction, with the results of its branches. */
export interface Outcome {
  xid: string;
  name: string;
  state: State;
  decision: Decision;
  /** Why the transaction is cancelled; otherwise empty. */
  reason: string;
  /** The branch whose refusal has cancelled the transaction; otherwise empty. */
  refusedBranchId: string;
  /** The branch whose failure has cancelled the transaction; otherwise empty. */
  failedBranchId: string;
  /** When an undecided transaction is cancelled. A coordinator before 0.9.0 sends none. */
  deadline?: Date;
  branches: BranchOutcome[];
  /**
   * Returns the result of a branch's Try. A Try that has not finished has the result null, or its
   * provisional result until the decision. Throws a `TypeError` for an unknown id.
   */
  result(branchId: string): unknown;
}

/** The state and the result of a branch. */
export interface BranchOutcome {
  id: string;
  kind: Kind;
  action: string;
  state: BranchState;
  /** The result of the Try, with the participant's keys; null if it has none. */
  result: unknown;
  /** Only for a result that is not JSON, which a participant over gRPC can return. */
  resultBase64?: string;
  /** The reason of a refusal, or the last error; otherwise empty. */
  reason: string;
}

const WIRE_NAMES = {
  action: "action",
  topic: "topic",
  payload: "payload",
  id: "id",
  kind: "kind",
  after: "after",
  on: "on",
  delayMs: "delay_ms",
  pivot: "pivot",
  attempts: "attempts_max",
  retryForMs: "retry_for_ms",
  shareResult: "share_result",
} as const satisfies Record<Exclude<keyof Branch, "afterActions">, string>;

type WireName = keyof typeof WIRE_NAMES;

/** @internal */
export type WireBranch = { [Name in WireName as (typeof WIRE_NAMES)[Name]]?: Branch[Name] };

/** @internal */
export interface WireOutcome {
  xid: string;
  name: string;
  state: State;
  decision: Decision;
  reason: string;
  refused_branch_id: string;
  failed_branch_id: string;
  deadline_us?: number;
  branches: (Omit<BranchOutcome, "resultBase64"> & { result_base64?: string })[];
  secret?: string;
}

/**
 * Returns a branch as the coordinator reads it. Throws a TypeError for an unknown option.
 * @internal
 */
export function encodeBranch(branch: Branch): WireBranch {
  if (branch?.afterActions) {
    throw new TypeError(
      "trypact: follows needs execute or start; in a block, use the option after",
    );
  }
  checkOptions("a branch", branch, Object.keys(WIRE_NAMES));
  checkDuration("delayMs", branch.delayMs);
  checkDuration("retryForMs", branch.retryForMs);
  const names = Object.entries(WIRE_NAMES) as [WireName, string][];
  return Object.fromEntries(names.map(([name, wireName]) => [wireName, branch[name]]));
}

/** Returns the branches of a one-shot transaction as the coordinator reads them. @internal */
export function encodeBranches(branches: readonly Branch[]): WireBranch[] {
  const ids = idsOf(branches);
  return branches.map(({ afterActions = [], ...branch }, index) => {
    const encoded = encodeBranch(branch);
    const isPlainPivot = branch.pivot && !branch.kind;
    if (!isPlainPivot && !afterActions.length) return encoded;
    const earlier = (matches: (other: Branch) => boolean) =>
      ids.filter((_, at) => at < index && matches(branches[at]!));
    const after = [...(branch.after ?? [])];
    for (const action of afterActions) {
      const followed = earlier((other) => other.action === action);
      if (!followed.length) {
        throw new TypeError(`trypact: ${ids[index]} follows ${action}; list that action before it`);
      }
      after.push(...followed);
    }
    if (isPlainPivot) after.push(...earlier((other) => !isDelivery(other)));
    return { ...encoded, kind: isPlainPivot ? "saga" : branch.kind, after: [...new Set(after)] };
  });
}

/** Returns the ids that the coordinator gives the branches of a one-shot transaction. @internal */
export function idsOf(branches: readonly Branch[]): string[] {
  const used = new Set(branches.map(({ id }) => id));
  return branches.map((branch) => {
    const id = branch.id || freeId(verbOf(branch), used);
    used.add(id);
    return id;
  });
}

/** Returns the default id of a branch. @internal */
export function verbOf({ action, topic }: Branch): string {
  return (action ?? topic ?? "").split(".").at(-1)!;
}

/** @internal */
export function decodeOutcome(wire: WireOutcome): Outcome {
  const outcome: Outcome = {
    xid: wire.xid,
    name: wire.name,
    state: wire.state,
    decision: wire.decision,
    reason: wire.reason,
    refusedBranchId: wire.refused_branch_id,
    failedBranchId: wire.failed_branch_id,
    branches: wire.branches.map(decodeBranchOutcome),
    result: (branchId: string) => resultOf(outcome, branchId),
  };
  if (wire.deadline_us) outcome.deadline = new Date(wire.deadline_us / 1000);
  // An outcome stays plain data for `structuredClone`, loggers and comparisons in tests.
  Object.defineProperty(outcome, "result", { enumerable: false });
  return outcome;
}

/** @internal */
export function isDelivery({ topic, kind }: Branch): boolean {
  return Boolean(topic) || kind === "message" || kind === "notice";
}

/** Returns "seats" for "seats.book". @internal */
export function participantOf(action: string): string {
  return action.split(".")[0]!;
}

function resultOf({ xid, branches }: Outcome, branchId: string): unknown {
  const branch = branches.find(({ id }) => id === branchId);
  if (!branch) throw new TypeError(`trypact: ${xid} has no branch ${branchId}`);
  return branch.result;
}

function decodeBranchOutcome(wire: WireOutcome["branches"][number]): BranchOutcome {
  const { id, kind, action, state, result, reason } = wire;
  const outcome: BranchOutcome = { id, kind, action, state, result, reason };
  if (wire.result_base64 !== undefined) outcome.resultBase64 = wire.result_base64;
  return outcome;
}
