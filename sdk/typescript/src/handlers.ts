// The types of the handlers and the options that an application gives to a Participant.

import type { PENDING, Pending, Reserved } from "./answers.js";
import type { Call, Effect, Operation } from "./call.js";
import type { Parser } from "./parsers.js";
import type { RateLimit } from "./rate-limit.js";
import type { Topic, TypedAction } from "./typed.js";

/**
 * Writes the effect of an operation with `db`, and must neither commit nor roll back.
 * If it throws, its writes are rolled back and the call is retried. The result of a Try is any
 * JSON value of at most 64 KiB. No handler may return `false` or `{ ok: false }`; throw a Refuse
 * or RetryLater instead.
 */
export type Handler<C, P> = (db: C, call: Call<P>) => Promise<unknown>;

/** The handlers of an action, and its options. */
export type Action<C, P, O extends Operation> = Record<O, Handler<C, P>> & {
  /**
   * Checks the payload and gives it its type. If it throws, the call is refused as failed. A local
   * pivot is first retried on other instances.
   */
  parse?: Parser<P>;
  /** How long the coordinator waits for each call. Only `start` and `register` send it. */
  callTimeoutMs?: number;
  /** Spaces the calls, for handlers that call a provider. Only `start` and `register` send it. */
  rateLimit?: RateLimit;
};

/** The handler of an action that receives messages or notices, and its options. */
export type MessageAction<C, P> = Action<C, P, "deliver"> & {
  /**
   * The topics whose events and messages the action receives. Only `start` and `register` send
   * them. An action without `parse` uses that of its typed topics.
   */
  topics?: readonly (string | Topic<P>)[];
};

/** The Try of a typed action, whose result is an R. */
export type TryHandler<C, P, R> = (
  db: C,
  call: Call<P>,
) => Promise<R | typeof PENDING | Pending<R> | Reserved<void extends R ? R | null : R>>;

/** The handlers of a {@link sagaAction}, and its options. */
export interface SagaHandlers<C, P, R> {
  try: TryHandler<C, P, R>;
  cancel: Handler<C, P>;
  /** How long the coordinator waits for each call. */
  callTimeoutMs?: number;
  /** The rate at which the coordinators call the action. */
  rateLimit?: RateLimit;
}

/** The handlers of a {@link tccAction}, and its options. */
export interface TccHandlers<C, P, R> extends SagaHandlers<C, P, R> {
  confirm: Handler<C, P>;
}

/** The handler of a {@link messageAction}, and its options. */
export type MessageHandlers<C, P> = Omit<MessageAction<C, P>, "parse">;

/** The handler of a typed local pivot, and its options. */
export interface PivotAction<C, P, R> {
  /** Checks the payload. A function must throw for an unknown field; with a schema, the library does. */
  parse: Parser<P>;
  try: TryHandler<C, NoInfer<P>, R>;
  /**
   * The statement that tests the database; by default an UPDATE of no row of the fence. One for your
   * own table also notices a migration that has locked that table.
   */
  check?: string;
  /** How long the coordinator waits for each call. */
  callTimeoutMs?: number;
  /** The rate at which the coordinators call the action. */
  rateLimit?: RateLimit;
}

/** Adds actions whose handlers call another system; see `Participant.external`. */
export interface ExternalActions {
  /** Serves an action whose `try` reserves in the other system. */
  tcc<P, R>(
    action: TypedAction<"tcc", P, R>,
    handlers: TccHandlers<Effect, NoInfer<P>, NoInfer<R>>,
  ): void;
  tcc<P>(name: string, action: Action<Effect, P, "try" | "confirm" | "cancel">): void;
  /** Serves an action whose `try` has its effect at once, and whose `cancel` compensates it. */
  saga<P, R>(
    action: TypedAction<"saga", P, R>,
    handlers: SagaHandlers<Effect, NoInfer<P>, NoInfer<R>>,
  ): void;
  saga<P>(name: string, action: Action<Effect, P, "try" | "cancel">): void;
  /** Serves an action that passes messages or notices to the other system. */
  message<P>(
    action: TypedAction<"message", P, void>,
    handlers: MessageHandlers<Effect, NoInfer<P>>,
  ): void;
  message<P>(name: string, action: MessageAction<Effect, P>): void;
}
