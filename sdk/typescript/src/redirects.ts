// These values and the steps below are from https://fetch.spec.whatwg.org/#http-redirect-fetch.
const REDIRECTS_MAX = 20;
const STATUSES = [301, 302, 303, 307, 308];
const BODY_HEADERS = ["encoding", "language", "length", "location", "type"].map(
  (name) => `content-${name}`,
);
const ORIGIN_HEADERS = ["authorization", "proxy-authorization", "cookie", "host"];

/**
 * Sends a request and follows its redirects as `fetch` does, which has no hook between them.
 *
 * @param beforeRedirect may change the headers for the next URL
 */
export async function followRedirects(
  base: typeof fetch,
  input: Parameters<typeof fetch>[0],
  init: RequestInit & { headers: Headers },
  beforeRedirect: (url: URL, headers: Headers) => void,
): Promise<Response> {
  const request = input as Partial<Request>;
  if ((init.redirect ?? request.redirect ?? "follow") !== "follow") return base(input, init);
  let url = new URL(request.url ?? `${input}`);
  let { method = request.method ?? "GET", headers, body } = init;
  const { signal = request.signal } = init;
  // Sending consumes the body of a Request.
  let copy = body == null && request.body ? request.clone?.() : undefined;
  let response = await base(input, { ...init, redirect: "manual" });
  for (let redirects = 0; ; redirects++) {
    const location = response.headers.get("location");
    if (location === null || !STATUSES.includes(response.status)) {
      return redirects ? Object.defineProperty(response, "redirected", { value: true }) : response;
    }
    // Not awaited, because it would wait for a clone that `base` may have kept.
    if (response.body instanceof ReadableStream) response.body.cancel().catch(() => {});
    if (redirects === REDIRECTS_MAX) throw failure(`it follows ${REDIRECTS_MAX} others`);
    // `Headers` decodes the bytes as Latin-1, but servers send UTF-8.
    const target = new URL(Buffer.from(location, "latin1").toString(), url);
    if (!/^https?:$/.test(target.protocol)) throw failure("its location is not an HTTP URL");
    headers = new Headers(headers);
    if (becomesGet(response.status, method.toUpperCase())) {
      method = "GET";
      body = copy = undefined;
      for (const name of BODY_HEADERS) headers.delete(name);
    }
    body ??= await copy?.arrayBuffer();
    if (Symbol.asyncIterator in Object(body)) throw failure("a stream cannot be sent again");
    if (target.origin !== url.origin) {
      for (const name of ORIGIN_HEADERS) headers.delete(name);
    }
    url = target;
    beforeRedirect(url, headers);
    response = await base(url.href, { ...init, method, headers, body, signal, redirect: "manual" });
  }
}

function becomesGet(status: number, method: string): boolean {
  return status === 303 ? method !== "HEAD" : status < 303 && method === "POST";
}

function failure(reason: string): TypeError {
  return new TypeError(`trypact: a redirect cannot be followed, because ${reason}`);
}
