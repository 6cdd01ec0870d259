// Ends a deadlock between the requests of a service and its own handlers.
//
// A request that holds a connection while it waits for its own Try needs a second connection, for
// the handler. When such requests hold the whole pool, nothing proceeds until their deadlines. The
// library cannot see who holds the connections of an ORM, so it recognises the standstill: calls
// wait for the pool, no handler can free a connection, and requests of this process wait for these
// calls. It then ends those requests with the remedy, which frees their connections.

import { TrypactError } from "./errors.js";
import type { Log } from "./log.js";
import { scope } from "./run.js";

// Checks are counted instead of time, so that a blocked event loop does not look like a standstill.
const CHECK_INTERVAL_MS = 500;
// 3 s, which is below the default call timeout.
const STANDSTILL_CHECKS = 6;
// 10 s. While further requests begin, the pool's queue may be long but moving.
const BUSY_CHECKS = 20;
// For up to 10 s, further requests are rejected, so that the pool's queue empties.
const REJECTING_CHECKS = 20;

const EXHAUSTED =
  "the participant in this process gets no connection from its pool, while requests of this " +
  "process wait for its handlers. Unless the database hangs, these requests hold the pool's " +
  "connections. Give the Participant a pool or an ORM client of its own, or release the " +
  "connection before you call trypact";

const waitingRequests = new Set<WaitingRequest>();
const exhaustedPools = new Set<PoolWaits>();

/** A request to the coordinator, from its first attempt until `end`. */
export class WaitingRequest {
  /** The handler that has sent the request, and holds a connection meanwhile. */
  readonly handler = scope.getStore()?.isHandler ? scope.getStore() : undefined;
  /** The error for a request without an effect, if the library has ended its wait. */
  interruption: TrypactError | undefined;
  readonly #controller = new AbortController();

  /** Throws PARTICIPANT_UNAVAILABLE if the request would wait for an exhausted pool. */
  constructor(
    readonly xid: string,
    readonly participants: readonly string[],
    private readonly deadline: AbortSignal,
  ) {
    if ([...exhaustedPools].some((pool) => pool.isNeededBy(this))) {
      throw exhaustion(xid);
    }
    if (participants.length > 0) waitingRequests.add(this);
    deadline.addEventListener("abort", this.#abort);
    if (deadline.aborted) this.#abort();
  }

  /** Aborts at the deadline or at an interruption. */
  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  interrupt(): void {
    this.interruption = exhaustion(this.xid);
    this.#controller.abort();
  }

  end(): void {
    waitingRequests.delete(this);
    this.deadline.removeEventListener("abort", this.#abort);
  }

  readonly #abort = () => this.#controller.abort(this.deadline.reason);
}

function exhaustion(xid: string): TrypactError {
  return new TrypactError(xid, 0, "PARTICIPANT_UNAVAILABLE", EXHAUSTED);
}

/** One local transaction, from its request for a connection until its end. */
export interface PoolUse {
  readonly xid: string | undefined;
  /** Records that the transaction has its connection. Further calls have no effect. */
  begin(): void;
  end(): void;
}

/** Watches the local transactions of one database. */
export class PoolWaits {
  /** In the order of the pool's queue. */
  readonly #waiting = new Set<PoolUse>();
  readonly #running = new Set<PoolUse>();
  #timer: NodeJS.Timeout | undefined;
  #blocked = new Set<WaitingRequest>();
  #checksWithoutConnection = 0;
  #checksWithoutNewRequest = 0;
  #checksWhileRejecting = 0;

  /** @param servesAlone whether all calls of a participant in this process use this database */
  constructor(
    private readonly servesAlone: (participant: string) => boolean,
    private readonly log: Log,
  ) {}

  /** Records that a local transaction requests a connection. */
  request(xid: string | undefined): PoolUse {
    let isRequesting = true;
    const use: PoolUse = {
      xid,
      begin: () => {
        if (isRequesting) this.#begin(use);
        isRequesting = false;
      },
      end: () => {
        isRequesting = false;
        this.#running.delete(use);
        this.#stopWaiting(use);
      },
    };
    this.#waiting.add(use);
    this.#timer ??= setInterval(() => this.#check(), CHECK_INTERVAL_MS).unref();
    if (exhaustedPools.has(this)) this.#blockedRequests().forEach((each) => each.interrupt());
    return use;
  }

  /** Whether a request needs this pool, whichever instance gets its first call. */
  isNeededBy({ participants }: WaitingRequest): boolean {
    return participants.some(this.servesAlone);
  }

  #begin(use: PoolUse): void {
    // An earlier transaction that still waits is not in the queue, but has a slow connection.
    for (const earlier of this.#waiting.has(use) ? this.#waiting : []) {
      this.#stopWaiting(earlier);
      if (earlier === use) break;
    }
    this.#running.add(use);
    this.#reset();
  }

  /** The counts stay, because a pool's own timeout ends a wait and the call then waits again. */
  #stopWaiting(use: PoolUse): void {
    this.#waiting.delete(use);
    if (this.#waiting.size > 0) return;
    clearInterval(this.#timer);
    this.#timer = undefined;
    if (exhaustedPools.has(this)) this.#reset();
  }

  #reset(): void {
    exhaustedPools.delete(this);
    this.#blocked.clear();
    this.#checksWithoutConnection = 0;
    this.#checksWithoutNewRequest = 0;
    this.#checksWhileRejecting = 0;
  }

  #blockedRequests(): WaitingRequest[] {
    const xids = new Set([...this.#waiting].map((use) => use.xid));
    return [...waitingRequests].filter((each) => xids.has(each.xid) || this.isNeededBy(each));
  }

  #check(): void {
    if (exhaustedPools.has(this)) {
      if (++this.#checksWhileRejecting === REJECTING_CHECKS) this.#reset();
      return;
    }
    const blocked = this.#blockedRequests();
    const blockedHandlers = new Set(blocked.flatMap((request) => request.handler ?? []));
    // Any other handler frees a connection when it ends, however slow it is.
    if (blocked.length === 0 || this.#running.size > blockedHandlers.size) return this.#reset();
    const hasNewRequest = blocked.some((request) => !this.#blocked.has(request));
    this.#blocked = new Set(blocked);
    this.#checksWithoutConnection++;
    this.#checksWithoutNewRequest = hasNewRequest ? 1 : this.#checksWithoutNewRequest + 1;
    const isStandstill = this.#checksWithoutNewRequest >= STANDSTILL_CHECKS;
    if (!isStandstill && this.#checksWithoutConnection < BUSY_CHECKS) return;
    exhaustedPools.add(this);
    for (const request of blocked) request.interrupt();
    this.log(`trypact: ${blocked.length} waiting requests have failed`, EXHAUSTED);
  }
}
