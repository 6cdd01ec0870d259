// Finds a refusal that a handler has thrown in a function that nothing awaits, as in
// `lines.forEach(async ...)`. By default, Node then ends the process before the commit. But an
// application with an error tracker keeps running, and the call would succeed without its line.

import { type Scope, scope } from "./run.js";

/** The scope in which each refusal was created. Node does not restore it for all listeners. */
const origins = new WeakMap<Error, Scope>();

export function noteOrigin(refusal: Error): void {
  const handler = scope.getStore();
  if (handler?.isHandler) origins.set(refusal, handler);
}

function record(reason: unknown): void {
  const handler = origins.get(reason as Error);
  if (handler) handler.lostRefusal ??= reason as Error;
}

function onRejection(reason: unknown): void {
  // The application has removed its own listener, so this one must not keep the process alive.
  if (process.listenerCount("unhandledRejection") === 1) throw reason;
  record(reason);
}

/** Listens for unhandled refusals, without changing whether they end the process. */
export function watchForLostRefusals(): void {
  const listeners = process.listeners("unhandledRejection");
  if (listeners.length > 0 && !listeners.includes(onRejection)) {
    process.prependListener("unhandledRejection", onRejection);
  }
  if (!process.listeners("uncaughtExceptionMonitor").includes(record)) {
    process.on("uncaughtExceptionMonitor", record);
  }
}
