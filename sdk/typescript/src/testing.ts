// The module "trypact/testing": runs a participant against a coordinator of its own, with stand-ins
// for other services and a clock that the test advances. It works with any test runner.

import { type ChildProcessWithoutNullStreams, spawn } from "node:child_process";
import { once } from "node:events";
import http from "node:http";
import { createInterface } from "node:readline";
import { text } from "node:stream/consumers";

import { isPending } from "./answers.js";
import type { Call, Effect, Operation } from "./call.js";
import { coordinatorOf } from "./client.js";
import type { MessageHandlers, TryHandler } from "./handlers.js";
import { checkDuration } from "./options.js";
import type { Participant } from "./participant.js";
import { relayUrl } from "./relay-url.js";
import type { TypedAction } from "./typed.js";

const NOT_INSTALLED =
  "trypact: the command trypact is not in PATH; with the repository cloned to ~/trypact, install " +
  'it with: uv tool install "$HOME/trypact[server,psycopg,mysql]"';
const LOOPBACK = { listen: "127.0.0.1:0", advertise: "" };
const REGISTRATION_WAIT_MS = 20_000;

/** A coordinator with a journal in memory, and the participant that it calls. */
export interface Environment {
  /** The coordinator's HTTP address, for the option `url` of a further `Client`. */
  readonly url: string;
  /** What the coordinator has logged so far. */
  readonly log: string;
  /**
   * Lets a duration pass for all open transactions. Their retries, polls, delayed messages and
   * deadlines occur in order. It returns when no call is running and all events are applied, so
   * `advance(0)` waits for a wake, an event or the Cancels of an order. No clock changes, neither
   * `Date.now` nor that of your database.
   */
  advance(durationMs: number): Promise<void>;
  /**
   * Delivers the events of a database, whose URL begins with postgresql:// or mysql://. Call it before
   * the first `publish`. While another test relays that database, it waits for up to 30 s.
   */
  relay(databaseUrl: string): Promise<void>;
  /** Stops the participant and the coordinator. The coordinator also ends with this process. */
  stop(): Promise<void>;
}

/** The calls that a stand-in has received. */
export interface StandIn<P> {
  /** Returns the payload of each branch for which this operation has succeeded. */
  of(operation: Operation): P[];
}

/** The Try or the Deliver of a stand-in, which may be synchronous. */
export type Answer<P, R> = (
  payload: P,
) => ReturnType<TryHandler<Effect, P, R>> | Awaited<ReturnType<TryHandler<Effect, P, R>>>;

/**
 * Starts a coordinator on free ports, points `participant.client` at it, and starts the participant.
 * Your routes must use that client. It needs the command `trypact` in PATH, and ignores all TRYPACT_
 * variables.
 *
 * @example
 * ```ts
 * const env = await start(shop);
 * after(() => env.stop());
 * ```
 */
export async function start<C>(participant: Participant<C>): Promise<Environment> {
  const coordinator = new TestCoordinator();
  let stopParticipant = async () => {};
  const stop = () => stopParticipant().finally(() => coordinator.stop());
  try {
    const url = await coordinator.ready();
    coordinatorOf(participant.client).configure({ url, token: "" });
    stopParticipant = await participant.startAt(LOOPBACK, REGISTRATION_WAIT_MS);
    if (!participant.isRegistered) throw coordinator.failure("the participant has not registered");
    return {
      url,
      get log() {
        return coordinator.log;
      },
      async advance(durationMs) {
        checkDuration("the argument of advance", durationMs ?? null);
        await coordinator.post(`${url}/testing/advance?ms=${durationMs}`);
      },
      relay: (database) =>
        coordinator.post(`${url}/testing/relay`, JSON.stringify({ database: relayUrl(database) })),
      stop,
    };
  } catch (error) {
    await stop();
    throw error;
  }
}

/**
 * Makes a participant serve the action of another service, or replaces an action that it already has,
 * such as its payment step. Call it before {@link start}.
 *
 * @param answer - the Try or the Deliver, which may throw a `Refuse` or be pending. As in any external
 *   step, a pending answer runs again at each poll and after a wake.
 */
export function standIn<C, P, R>(
  participant: Participant<C>,
  action: TypedAction<"tcc" | "saga" | "message", P, R>,
  answer: Answer<NoInfer<P>, NoInfer<R>>,
  options: Omit<MessageHandlers<Effect, NoInfer<P>>, "deliver"> = {},
): StandIn<P> {
  // The calls are stored by the effect's key, because an external handler may run again.
  const calls = new Map<string, Call<P>>();
  const record = async ({ key }: Effect, call: Call<P>) => void calls.set(key, call);
  const run = async (effect: Effect, call: Call<P>) => {
    const result = await answer(call.payload as NoInfer<P>);
    if (!isPending(result)) await record(effect, call);
    return result;
  };
  const handlers = {
    tcc: { try: run, confirm: record, cancel: record },
    saga: { try: run, cancel: record },
    message: { deliver: run },
  };
  participant.removeHandlers(action.name, action.kind);
  const add = participant.external()[action.kind] as (...values: unknown[]) => void;
  add(action, { ...options, ...handlers[action.kind] });
  return {
    of: (operation) =>
      [...calls.values()]
        .filter((call) => call.operation === operation)
        .map((call) => call.payload),
  };
}

/** The process of `trypact dev --for-test`, which ends when its input closes. */
class TestCoordinator {
  log = "";
  // `env` is explicit, because Jest gives a test its own copy, which `spawn` would not read.
  readonly #process: ChildProcessWithoutNullStreams = spawn("trypact", ["dev", "--for-test"], {
    env: process.env,
  });
  readonly #ended = once(this.#process, "close").then(
    () => this.failure("the coordinator has not started"),
    (cause) => (cause.code === "ENOENT" ? new Error(NOT_INSTALLED) : cause),
  );

  constructor() {
    this.#process.stderr.setEncoding("utf8").on("data", (chunk) => (this.log += chunk));
    // The process may end before its input is closed.
    this.#process.stdin.on("error", () => {});
  }

  /** Returns the HTTP address, which is the only line of the output. */
  async ready(): Promise<string> {
    const lines = createInterface({ input: this.#process.stdout });
    const failed = this.#ended.then((error) => Promise.reject(error));
    const [url] = await Promise.race([once(lines, "line"), failed]);
    return url;
  }

  /** Sends a request without `fetch`, which tests often replace. */
  async post(url: string, body?: string): Promise<void> {
    const headers = { "content-type": "application/json" };
    const request = http.request(url, { method: "POST", headers, agent: false }).end(body);
    const [response] = (await once(request, "response")) as [http.IncomingMessage];
    const message = await text(response);
    if (response.statusCode! >= 300) throw this.failure(message.trim());
  }

  failure(message: string): Error {
    return new Error(`trypact: ${message}\n\nThe coordinator's log:\n${this.log}`);
  }

  async stop(): Promise<void> {
    this.#process.stdin.end();
    await this.#ended;
  }
}
