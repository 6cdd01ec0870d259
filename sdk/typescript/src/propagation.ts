import { RequestRefused } from "./errors.js";
import { checkOptions, warnOfSpelling } from "./options.js";
import { followRedirects } from "./redirects.js";
import { watchBody } from "./response-body.js";
import { NO_RESPONSE, notSentError, scope } from "./run.js";
import { parseUrl, Services } from "./services.js";

const CALL_HEADERS = ["trypact-xid", "trypact-call", "trypact-secret", "trypact-run"];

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
   * traceparent. Writing the headers again retries the call, which then needs a new status.
   */
  writeHeaders(headers: RequestHeaders): void;
  /**
   * Records the HTTP status of the response. Only a status below 400 is a success. After 408 or 5xx
   * the service may still work on the request.
   *
   * The last status counts. If the body fails after the status, pass 0, which means no response.
   */
  setStatus(status: number): void;
}

/** The options of {@link beginCall}. */
export interface CallOptions {
  /**
   * Requests with the same id are one call and its retries. An id consists of visible ASCII
   * characters without a slash. By default, the calls are numbered: `call`, `call-2` and so on.
   */
  id?: string;
}

/**
 * Begins a call in the transaction of the enclosing `Client.run` or `Client.join`, for a client
 * other than `fetch`. Errors show its name, such as "POST /debits". The transaction cannot commit
 * until the call has succeeded, unless it is `optional`.
 *
 * It throws in a handler, after the end of the block, and in an initiator's block that has not
 * declared its participants. Outside of a transaction, the call only removes copied headers.
 */
export function beginCall(name: string, options: CallOptions = {}): OutgoingCall {
  if (typeof name !== "string") {
    throw new TypeError('trypact: beginCall needs a name, as in beginCall("POST /debits", { id })');
  }
  checkOptions("beginCall", options, ["id"]);
  const { id } = options;
  const { run, isHandler, isOptional = false, traceparent } = scope.getStore() ?? {};
  if (isHandler) {
    throw notSentError(
      name,
      "a handler cannot propagate its transaction, because it holds the locks of a " +
        "local transaction; make the call in the service that joins, or in the initiator. For " +
        "a call that needs no transaction, use outside(() => ...)",
    );
  }
  if (id !== undefined && (!isId(id) || id.includes("/"))) {
    throw notSentError(
      name,
      `its id ${JSON.stringify(id)} must be a string of visible ASCII ` +
        'characters without a slash, other than "." and ".."',
    );
  }
  if (!run) {
    return {
      writeHeaders: (headers) => resetHeaders(methodsOf(headers), traceparent),
      setStatus: () => {},
    };
  }
  const call = run.beginCall(name, id, isOptional);
  return {
    writeHeaders(target) {
      const headers = methodsOf(target);
      resetHeaders(headers, traceparent);
      run.requireOpen();
      call.status = undefined;
      for (const [key, value] of Object.entries(run.headersOf(call))) headers.set(key, value);
    },
    setStatus(status) {
      call.status = status;
    },
  };
}

/**
 * Runs a function whose calls are not part of the transaction, for routes that do not join. It
 * also works in a handler. The calls keep the traceparent, and a rollback does not undo them.
 */
export function outside<R>(work: () => R): R {
  return scope.run({ traceparent: scope.getStore()?.traceparent }, work);
}

/**
 * Runs a function whose calls may fail in any way without preventing the commit, unless they have
 * left branches. It catches no error. A call that succeeds still needs its receipt, and a retried
 * call is optional only if all its requests are.
 */
export function optional<R>(work: () => R): R {
  const current = scope.getStore();
  return current?.run ? scope.run({ ...current, isOptional: true }, work) : work();
}

/** A `fetch` whose option `callId` is the `id` of `beginCall`. */
export type PropagatingFetch = (
  input: Parameters<typeof fetch>[0],
  init?: RequestInit & { callId?: string },
) => Promise<Response>;

/**
 * Returns a `fetch` that makes each request to one of the services a call in the current
 * transaction, as `beginCall` describes. Any other request is sent without the transaction.
 *
 * A service is a base URL, such as "http://wallet:8080/api", and must join. It matches the requests
 * with its scheme, host and port whose path begins with its segments. A followed redirect belongs to
 * the same call, and carries the transaction only until it leaves the services.
 */
export function propagating(
  base: typeof fetch,
  services: readonly (string | URL)[],
): PropagatingFetch {
  const listed = new Services(services);
  return async (input, options) => {
    const { callId, ...init } = options ?? {};
    warnOfSpelling("a propagating fetch", options ?? {}, ["callId"]);
    const request = input as Partial<Request>;
    const headers = new Headers(init.headers ?? request.headers);
    const url = parseUrl(request.url ?? `${input}`);
    if (!url || !listed.includes(url)) {
      resetHeaders(headers, scope.getStore()?.traceparent);
      return base(input, { ...init, headers });
    }
    const method = (init.method ?? request.method ?? "GET").toUpperCase();
    const call = beginCall(`${method} ${url.pathname}`, { id: callId });
    call.writeHeaders(headers);
    if (!scope.getStore()?.run) return base(input, { ...init, headers });
    const response = await followRedirects(base, input, { ...init, headers }, (target, copied) => {
      if (!listed.includes(target)) resetHeaders(copied, undefined);
    });
    call.setStatus(response.status);
    if (response.status >= 400) return response;
    // After an error in the body, the application may continue in another way.
    return watchBody(response, () => call.setStatus(NO_RESPONSE));
  };
}

/** A request of node:http, Express, Fastify or the Fetch API. */
export interface IncomingRequest {
  headers: Headers | Record<string, string | string[] | undefined>;
  method?: string;
  url?: string;
  /** In Express, `url` lacks the path at which the router is mounted. */
  originalUrl?: string;
  res?: { headersSent: boolean; statusCode?: number };
}

/** The values in the headers of a propagated call. @internal */
export interface IncomingCall {
  xid: string;
  id: string;
  /** For errors: the method and the path if the request has them, and otherwise the id. */
  name: string;
  secret?: string;
  callerRunId?: string;
  traceparent?: string;
}

/** Returns the call of an incoming request. Throws NO_TRANSACTION or INVALID_ARGUMENT. @internal */
export function incomingCallOf(request: IncomingRequest): IncomingCall {
  const headers = methodsOf(request.headers);
  // Node and `Headers` join repeated headers in the same way, and no valid value has a space.
  const read = (name: string) => [headers.get(name) ?? []].flat().join(", ") || undefined;
  const xid = read("trypact-xid");
  const id = read("trypact-call");
  if (!xid || !id) {
    const detail = "the request has no transaction; the caller must propagate one";
    throw new RequestRefused(xid ?? "", 0, "NO_TRANSACTION", detail);
  }
  for (const name of CALL_HEADERS) {
    const value = read(name);
    if (value !== undefined && !isId(value)) {
      const detail =
        `the header ${name} is repeated or malformed; send one value of visible ASCII ` +
        'characters, other than "." and ".."';
      throw new RequestRefused("", 0, "INVALID_ARGUMENT", detail);
    }
  }
  return {
    xid,
    id,
    name: nameOf(request) ?? id,
    secret: read("trypact-secret"),
    callerRunId: read("trypact-run"),
    traceparent: read("traceparent"),
  };
}

/** Returns the method and the path of a request, without the origin and the query. */
function nameOf({ method, url, originalUrl = url }: IncomingRequest): string | undefined {
  if (!method || !originalUrl) return undefined;
  return `${method} ${String(originalUrl).replace(/^https?:\/\/[^/]*|\?.*/g, "")}`;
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
