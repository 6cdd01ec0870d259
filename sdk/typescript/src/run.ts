import { AsyncLocalStorage } from "node:async_hooks";
import { createHmac, randomBytes } from "node:crypto";

const RUN_ID_BYTES = 8;

/** The status of a call whose response is incomplete. */
export const NO_RESPONSE = 0;

/** The work that the running code belongs to. */
export const scope = new AsyncLocalStorage<{
  run?: Run;
  isHandler?: boolean;
  traceparent?: string;
}>();

/** The state of an outgoing call. */
export interface CallState {
  readonly id: string;
  readonly isNumbered: boolean;
  /** The HTTP status of the last request; undefined until that request has a response. */
  status?: number;
  /** Why a request was not sent. This prevents the commit, even if a status follows. */
  rejection?: string;
}

/** One execution of a block, with its outgoing calls. */
export class Run {
  /** Random, so that the receipt of a call is valid only for the run that has sent the call. */
  readonly id = randomBytes(RUN_ID_BYTES).toString("hex");
  /** Begins the ids of a joined service, so that they are unique in all services. */
  readonly prefix: string;
  hasEnded = false;
  readonly #calls = new Map<string, CallState>();
  readonly #secret: string | undefined;

  /** The `callId` is that of the incoming call, which an initiator does not have. */
  constructor(
    readonly xid: string,
    readonly callId: string | undefined,
    secret: string | undefined,
    readonly traceparent: string | undefined,
  ) {
    this.prefix = callId ? `${callId}/` : "";
    this.#secret = secret;
  }

  requireOpen(): void {
    if (this.hasEnded) {
      throw new TypeError(
        `trypact: the block of ${this.xid} has ended; await its work inside it, or use ` +
          "outside(() => ...) for a call that needs no transaction",
      );
    }
  }

  /** Returns the call with an explicit id, or a new numbered call. The call has no status. */
  beginCall(explicitId: string | undefined): CallState {
    this.requireOpen();
    const isNumbered = explicitId === undefined;
    const id = isNumbered ? freeId(`${this.prefix}call`, this.#calls) : this.prefix + explicitId;
    const earlier = this.#calls.get(id);
    if (earlier?.isNumbered) {
      throw new TypeError(
        `trypact: an earlier call without an id was numbered "${explicitId}"; choose another id`,
      );
    }
    const call = earlier ?? { id, isNumbered };
    call.status = undefined;
    this.#calls.set(id, call);
    return call;
  }

  headersOf(call: CallState): Record<string, string> {
    const headers = { "trypact-xid": this.xid, "trypact-call": call.id, "trypact-run": this.id };
    if (!this.#secret) return headers;
    // With a derived secret, the service can join only its own call.
    const mac = createHmac("sha256", this.#secret).update(call.id.slice(this.prefix.length));
    return { ...headers, "trypact-secret": mac.digest("hex").slice(0, 32) };
  }

  /** Returns the ids of the calls that this run takes for a success. */
  successfulCalls(): string[] {
    const calls = [...this.#calls.values()];
    return calls.filter(({ status }) => status !== undefined && status < 400).map(({ id }) => id);
  }

  /** Returns the reason of each call that prevents the commit. */
  obstacles(): string[] {
    return [...this.#calls.values()].flatMap((call) => obstacleOf(call) ?? []);
  }
}

function obstacleOf({ id, status, rejection }: CallState): string | undefined {
  if (rejection) return `the call ${id} was rejected: ${rejection}`;
  if (status === undefined) return `the call ${id} has no response`;
  if (status === NO_RESPONSE) return `the call ${id} has no complete response`;
  // After other statuses, such as those of a proxy, the service may still work on the request.
  const isDefinite = status >= 200 && status < 500 && status !== 408;
  return isDefinite ? undefined : `the call ${id} has the status ${status}`;
}

/** Returns the wanted id, with the lowest number that makes it unused. */
export function freeId(wanted: string, used: { has(id: string): boolean }): string {
  let id = wanted;
  for (let number = 2; used.has(id); number++) id = `${wanted}-${number}`;
  return id;
}
