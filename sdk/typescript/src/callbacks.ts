import type { Log } from "./log.js";

/** The functions of `call.afterTransaction` for one local transaction. */
export class Callbacks {
  readonly #waiting: (() => unknown)[] = [];
  #hasEnded = false;

  constructor(private readonly log: Log) {}

  readonly add = (callback: () => unknown): void => {
    if (typeof callback !== "function") {
      throw new TypeError("trypact: afterTransaction needs a function, as in () => release()");
    }
    this.#waiting.push(callback);
    // An ORM may end the transaction at its timeout, while the handler still waits for a lock.
    if (this.#hasEnded) void this.run();
  };

  /** Awaits each function once, the last one first. */
  readonly run = async (): Promise<void> => {
    this.#hasEnded = true;
    for (const callback of this.#waiting.splice(0).reverse()) {
      try {
        await callback();
      } catch (error) {
        this.log("trypact: a function of afterTransaction has failed", error);
      }
    }
  };
}
