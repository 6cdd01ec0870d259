import { TrypactError } from "./errors.js";
import { checkOptions, checkSpelling } from "./options.js";
import { watchBody } from "./response-body.js";
import { NO_RESPONSE, scope } from "./run.js";

const CALL_HEADERS = ["trypact-xid", "trypact-call", "trypact-secret", "trypact-run"];
const ID_IN_HEADER =
  "the header trypact-call does not choose the id of a call; remove the header, and pass the id " +
  "as the argument `callId` of a propagating fetch, or `id` of beginCall";

/** The methods that `Headers` and the headers of axios have. They ignore the case of a name. */
interface HeaderMethods {
  get(name: string): unknown;
  set(name: string, value: string): unknown;
  delete(name: string): unknown;
}

/** The headers of a request: `Headers`, an object with its methods, or a plain object. */
export type RequestHeaders = HeaderMethods | Record<string, unknown>;

/** A call to a service that joins. For each request, write the headers and then set the status. */
export interface OutgoingCall {
  /**
   * Replaces the trypact headers of a request with those of the call, and adds a missing
   * traceparent. Writing the headers again repeats the call, which then needs a new status.
   */
  writeHeaders(headers: RequestHeaders): void;
  /**
   * Records the HTTP status of the response. A status below 400 is a success. After 408 or 5xx the
   * service may still work on the request, so the transaction cannot commit.
   *
   * The last status counts. If the body fails after the status, pass 0, which means no response.
   */
  setStatus(status: number): void;
}

export interface CallOptions {
  /**
   * Requests with the same id are one call and its repetitions. It consists of visible ASCII
   * characters without a slash. By default, the calls are numbered: `call`, `call-2` and so on.
   */
  id?: string;
}

/**
 * Begins a call in the transaction of the enclosing `Client.run` or `Client.join`, for a client
 * other than `fetch`. The transaction cannot commit until the call has a definite status.
 *
 * It throws in a handler, and after the end of the block. Outside of a transaction, the call only
 * removes copied headers.
 */
export function beginCall(options: CallOptions = {}): OutgoingCall {
  checkOptions("beginCall", options, ["id"]);
  const { id } = options;
  const { run, isHandler, traceparent } = scope.getStore() ?? {};
  if (isHandler) {
    throw new TypeError(
      "trypact: a handler cannot propagate its transaction, because it holds the locks of a " +
        "local transaction; make the call in the service that joins, or in the initiator. For " +
        "a call that needs no transaction, use outside(() => ...)",
    );
  }
  if (id !== undefined && (!isId(id) || id.includes("/"))) {
    throw new TypeError(
      `trypact: the call id ${JSON.stringify(id)} is invalid; allowed: a string of visible ASCII ` +
        'characters without a slash, other than "." and ".."',
    );
  }
  if (!run) {
    return {
      writeHeaders: (headers) => resetHeaders(methodsOf(headers), traceparent),
      setStatus: () => {},
    };
  }
  const call = run.beginCall(id);
  return {
    writeHeaders(target) {
      const headers = methodsOf(target);
      // Release 0.3 took this header for an explicit id. If it were ignored, a repetition would
      // become a second call. With an xid, the headers were copied from an incoming request.
      const hasId = headers.get("trypact-call") && !headers.get("trypact-xid");
      resetHeaders(headers, traceparent);
      run.requireOpen();
      if (hasId) {
        call.rejection = ID_IN_HEADER;
        throw new TypeError(`trypact: ${ID_IN_HEADER}`);
      }
      call.status = undefined;
      for (const [name, value] of Object.entries(run.headersOf(call))) headers.set(name, value);
    },
    setStatus(status) {
      call.status = status;
    },
  };
}

/**
 * Runs a function whose calls are no part of the transaction, for services that do not join. It
 * also works in a handler. The calls keep the traceparent, and a rollback does not undo them.
 */
export function outside<R>(work: () => R): R {
  return scope.run({ traceparent: scope.getStore()?.traceparent }, work);
}

/** A `fetch` whose option `callId` is the `id` of `beginCall`. */
export type PropagatingFetch = (
  input: Parameters<typeof fetch>[0],
  init?: RequestInit & { callId?: string },
) => Promise<Response>;

/**
 * Returns a `fetch` that makes each request a call in the current transaction, as `beginCall`
 * describes. The called service must join; for any other service, use `outside`.
 */
export function propagating(base: typeof fetch = fetch): PropagatingFetch {
  return async (input, options) => {
    const { callId, ...init } = options ?? {};
    checkSpelling("a propagating fetch", init, ["callId"]);
    const headers = new Headers(init.headers ?? (input as Request).headers);
    const call = beginCall({ id: callId });
    call.writeHeaders(headers);
    const response = await base(input, { ...init, headers });
    call.setStatus(response.status);
    if (!scope.getStore()?.run || response.status >= 400) return response;
    // After an error in the body, the application may continue in another way.
    return watchBody(response, () => call.setStatus(NO_RESPONSE));
  };
}

/** The values in the headers of a propagated call. */
export interface IncomingCall {
  xid: string;
  id: string;
  secret?: string;
  callerRunId?: string;
  traceparent?: string;
}

/** Returns the call of an incoming request. Throws NO_TRANSACTION or INVALID_ARGUMENT. */
export function incomingCallOf(source: RequestHeaders): IncomingCall {
  const headers = methodsOf(source);
  // Node and `Headers` join repeated headers in the same way, and no valid value has a space.
  const read = (name: string) => [headers.get(name) ?? []].flat().join(", ") || undefined;
  const xid = read("trypact-xid");
  const id = read("trypact-call");
  if (!xid || !id) {
    const detail = "the request has no transaction; the caller must propagate one";
    throw new TrypactError(xid ?? "", 0, "NO_TRANSACTION", detail);
  }
  for (const name of CALL_HEADERS) {
    const value = read(name);
    if (value !== undefined && !isId(value)) {
      const detail =
        `the header ${name} is repeated or malformed; allowed: one value of visible ASCII ` +
        'characters, other than "." and ".."';
      throw new TrypactError("", 0, "INVALID_ARGUMENT", detail);
    }
  }
  return {
    xid,
    id,
    secret: read("trypact-secret"),
    callerRunId: read("trypact-run"),
    traceparent: read("traceparent"),
  };
}

/** Returns whether a value is visible ASCII, and keeps its meaning as a part of a URL's path. */
function isId(value: unknown): boolean {
  return typeof value === "string" && /^[!-~]+$/.test(value) && value !== "." && value !== "..";
}

/** Removes the headers of an earlier call, and adds a missing traceparent. */
function resetHeaders(headers: HeaderMethods, traceparent: string | undefined): void {
  for (const name of CALL_HEADERS) headers.delete(name);
  if (traceparent && !headers.get("traceparent")) headers.set("traceparent", traceparent);
}

/** Gives a plain object the methods of `Headers`, for names in lower case. */
function methodsOf(headers: RequestHeaders): HeaderMethods {
  if (typeof headers.get === "function") return headers as HeaderMethods;
  const fields = headers as Record<string, unknown>;
  const keysOf = (name: string) => Object.keys(fields).filter((key) => key.toLowerCase() === name);
  return {
    get(name) {
      const values = keysOf(name).flatMap((key) => fields[key] ?? []);
      return values.join(", ");
    },
    set(name, value) {
      fields[name] = value;
    },
    delete(name) {
      for (const key of keysOf(name)) delete fields[key];
    },
  };
}
