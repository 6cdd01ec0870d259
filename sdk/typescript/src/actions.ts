// The table of a Participant's actions: the route of each call, and what an instance registers.

import { isDeepStrictEqual } from "node:util";
import { batchFormOf, type RunAll } from "./batch-handlers.js";
import type { ArrivedCall, Operation } from "./call.js";
import type { Handler, MessageAction } from "./handlers.js";
import { refuseAsNoPivot } from "./local-pivot.js";
import { checkDuration, checkOptions, warnOfSpelling } from "./options.js";
import { checkParser, toFunction } from "./parsers.js";
import { type WireRateLimit, wireRateLimit } from "./rate-limit.js";
import { type Kind, participantOf } from "./transaction.js";
import type { ActionKind, TypedAction } from "./typed.js";

/** The functions for one operation of an action. @internal */
export interface Route<C> {
  handle: Handler<C, any>;
  parse?: (payload: any) => unknown;
  /** Whether this is the Try of a local pivot. */
  isLocalPivot?: boolean;
  /** Whether the handler receives an Effect instead of a connection. */
  isExternal?: boolean;
  batch?: BatchRoute<C>;
}

/** A batch handler, and what its recent batches have shown. @internal */
export interface BatchRoute<C> {
  runAll: RunAll<C>;
  /** When the handler has last published in a batch, and when a failed batch was last logged. */
  publishedAt: number;
  loggedAt: number;
  /** Whether its last batch has refused several calls without a write. */
  isSoldOut: boolean;
}

/** An action in the request with which an instance registers. @internal */
export interface WireAction {
  verb: string;
  kinds: Kind[];
  topics?: string[];
  call_timeout_ms?: number;
  rate_limit?: WireRateLimit;
}

/** @internal */
export type AnyAction<C> = Partial<MessageAction<C, any> & Record<Operation, Handler<C, any>>>;
/** A typed action, or the name of an untyped one. @internal */
export type ActionName = string | TypedAction<ActionKind, any, any>;

const OPERATIONS: Record<ActionKind, Operation[]> = {
  tcc: ["try", "confirm", "cancel"],
  saga: ["try", "cancel"],
  message: ["deliver"],
  localPivot: ["try"],
};
const BRANCH_KINDS: Record<ActionKind, Kind[]> = {
  tcc: ["tcc"],
  saga: ["saga"],
  message: ["message", "notice"],
  localPivot: ["saga"],
};
const NAME = /^[a-z][a-z0-9_]*\.[a-z][a-z0-9_]*$/;

/** @internal */
export class Actions<C> {
  readonly #routes = new Map<string, Route<C>>();
  /** Participant -> verb -> action. */
  readonly #declared = new Map<string, Map<string, WireAction>>();
  #isFrozen = false;

  add(declared: ActionName, actionKind: ActionKind, action: AnyAction<any>, isExternal = false) {
    const name = typeof declared === "string" ? declared : declared?.name;
    if (this.#isFrozen) {
      throw new TypeError(
        `trypact: ${name} is added after start or register, so the coordinator would not call it; add ` +
          "all actions first",
      );
    }
    if (!NAME.test(name)) {
      throw new TypeError(
        `trypact: the action name ${name} is invalid; use PARTICIPANT.VERB, where both consist of ` +
          "lower-case letters, digits and underscores",
      );
    }
    checkAction(name, actionKind, action);
    const parser = parserOf(declared, actionKind, action);
    const isLocalPivot = actionKind === "localPivot";
    const parse = parser && toFunction(parser, action, isLocalPivot);
    for (const kind of BRANCH_KINDS[actionKind]) {
      for (const operation of OPERATIONS[actionKind]) {
        const route = `${name} ${kind} ${operation}`;
        const handle = action[operation];
        if (this.#routes.has(route) || typeof handle !== "function") {
          throw new TypeError(`trypact: ${route} needs exactly one handler`);
        }
        const runAll = batchFormOf(handle, route, operation)?.bind(action);
        if (runAll && (isExternal || isLocalPivot)) {
          const type = isExternal ? "an external action" : "a local pivot";
          throw new TypeError(`trypact: ${name} is ${type}, so it needs plain handlers`);
        }
        const never = -Infinity;
        const batch = runAll && { runAll, publishedAt: never, loggedAt: never, isSoldOut: false };
        const options = { parse, isLocalPivot, isExternal, batch };
        this.#routes.set(route, { handle: handle.bind(action), ...options });
      }
      this.#declare(name, kind, action);
    }
  }

  addLocalPivot(name: string, action: AnyAction<C>): void {
    // A class may have a method `cancel` for another purpose.
    if (Object.getPrototypeOf(action) === Object.prototype && (action.confirm || action.cancel)) {
      throw new TypeError(
        `trypact: the local pivot ${name} needs only try; remove confirm and cancel`,
      );
    }
    this.add(name, "localPivot", action);
    // The fence runs this handler only for a Try that an earlier release has served as a saga step.
    this.#routes.set(`${name} saga cancel`, { handle: refuseAsNoPivot });
  }

  /** Removes the handlers of one kind of an action, and keeps its topics and its other options. */
  removeHandlers(name: string, actionKind: ActionKind): void {
    // Calls may need the handlers, and `add` rejects their replacement.
    if (this.#isFrozen) return;
    const kinds = BRANCH_KINDS[actionKind];
    for (const kind of kinds) {
      for (const operation of OPERATIONS[actionKind]) {
        this.#routes.delete(`${name} ${kind} ${operation}`);
      }
    }
    const participant = participantOf(name);
    const declared = this.#declared.get(participant)?.get(name.slice(participant.length + 1));
    if (declared) declared.kinds = declared.kinds.filter((kind) => !kinds.includes(kind));
  }

  routeOf({ action, kind, operation }: ArrivedCall): Route<C> | undefined {
    return this.#routes.get(`${action} ${kind} ${operation}`);
  }

  serves(participant: string): boolean {
    return this.#declared.has(participant);
  }

  /** Accepts no more actions, and returns those of each participant. */
  freeze(): Map<string, WireAction[]> {
    if (this.#declared.size === 0) {
      throw new TypeError("trypact: the participant needs an action; add all actions first");
    }
    this.#isFrozen = true;
    return new Map([...this.#declared].map(([name, verbs]) => [name, [...verbs.values()]]));
  }

  #declare(name: string, kind: Kind, { topics, callTimeoutMs, rateLimit }: AnyAction<C>): void {
    const participant = participantOf(name);
    const verb = name.slice(participant.length + 1);
    const verbs = this.#declared.getOrInsert(participant, new Map());
    const declared = verbs.getOrInsert(verb, { verb, kinds: [] });
    declared.call_timeout_ms ??= callTimeoutMs;
    if (callTimeoutMs !== undefined && callTimeoutMs !== declared.call_timeout_ms) {
      throw new TypeError(`trypact: all kinds of ${name} must have the same callTimeoutMs`);
    }
    if (rateLimit !== undefined) {
      const limit = wireRateLimit(name, rateLimit);
      declared.rate_limit ??= limit;
      if (!isDeepStrictEqual(limit, declared.rate_limit)) {
        throw new TypeError(`trypact: all kinds of ${name} must have the same rateLimit`);
      }
    }
    declared.kinds.push(kind);
    if (topics)
      declared.topics = topics.map((each) => (typeof each === "string" ? each : each.name));
  }
}

/** Returns the `parse` of a typed action, that of its handlers, or else that of its topics. */
function parserOf(declared: ActionName, kind: ActionKind, { parse, topics }: AnyAction<any>) {
  if (typeof declared !== "string") {
    if (declared.kind === kind) return declared.parse;
    const { name } = declared;
    throw new TypeError(
      `trypact: ${name} has the kind ${declared.kind}, so ${kind} cannot serve it`,
    );
  }
  if (parse) {
    checkParser(declared, parse);
    return parse;
  }
  const parsers = new Set(
    topics?.map((each) => (typeof each === "string" ? undefined : each.parse)),
  );
  // All topics of an action need the same parser, because a call does not name its topic.
  if (parsers.size > 1) {
    throw new TypeError(`trypact: the topics of ${declared} differ in parse, so it needs its own`);
  }
  return [...parsers][0];
}

function checkAction(name: string, kind: ActionKind, action: AnyAction<any>): void {
  const place = `the action ${name}`;
  const allowed: string[] = [...OPERATIONS[kind], "parse", "callTimeoutMs", "rateLimit"];
  if (kind === "message") allowed.push("topics");
  if (kind === "localPivot") allowed.push("check");
  // Handlers may use further methods of their object, and the fields of their class.
  if (Object.getPrototypeOf(action) === Object.prototype) {
    const values = Object.entries(action).filter(([, value]) => typeof value !== "function");
    checkOptions(place, Object.fromEntries(values), allowed);
  } else {
    warnOfSpelling(place, action, allowed);
  }
  checkDuration("callTimeoutMs", action.callTimeoutMs);
  if (action.topics !== undefined && !Array.isArray(action.topics)) {
    throw new TypeError(`trypact: the topics of ${name} must be an array, as in ["order.paid"]`);
  }
}
