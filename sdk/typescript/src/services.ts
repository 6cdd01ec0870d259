/** The base URLs to which a client propagates transactions. */
export class Services {
  readonly #prefixes: string[];

  /** Throws a TypeError for an empty or malformed list. */
  constructor(services: readonly (string | URL)[]) {
    if (!Array.isArray(services) || !services.length) {
      throw new TypeError(
        "trypact: propagating needs the base URL of at least one service, as in " +
          'propagating(fetch, ["http://wallet"])',
      );
    }
    this.#prefixes = services.map((service, index) => {
      const url = parseBaseUrl(`${service}`);
      if (url) return normalize(url);
      // The URL is not shown, because it may contain a password.
      throw new TypeError(
        `trypact: service ${index + 1} of propagating is invalid; use http(s)://HOST[:PORT][/PATH]`,
      );
    });
  }

  includes(url: URL): boolean {
    const address = normalize(url);
    return this.#prefixes.some((prefix) => address.startsWith(prefix));
  }
}

function parseBaseUrl(text: string): URL | undefined {
  if (!/^https?:\/\/[^@/]+(\/|$)/i.test(text) || /[?#*]/.test(text)) return undefined;
  return parseUrl(text);
}

/** Returns undefined for a malformed or relative URL, which names no service. */
export function parseUrl(text: string): URL | undefined {
  try {
    return new URL(text);
  } catch {
    return undefined;
  }
}

/** Returns a form of a URL that begins with the same form of each of its base URLs. */
function normalize({ origin, pathname }: URL): string {
  return origin + (pathname.endsWith("/") ? pathname : `${pathname}/`);
}
