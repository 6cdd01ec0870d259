// Each operation parses its payload again, so a `parse` that generates an id or a time would give a
// Cancel another value than its Try. The fence therefore keeps the Try's generated values.

import { types } from "node:util";

import { ExactDecimal } from "./json.js";

// A date, a time of day, or the seconds or milliseconds since 1970.
const TIME = /(?<!\d)(20[2-9]\d-?[01]\d-?[0-3]\d|\d\d:\d\d:\d\d|(1[7-9]|2[01])\d{8}(\d{3})?(?!\d))/;

// A longer text is not taken for a generated time, because it is a document that mentions one.
const TIME_CHARS_MAX = 64;
// The most bytes that the routine trypact_generated can store on MySQL.
const BYTES_MAX = 60 * 1024;

/** The texts of values by their paths, such as "/lines/0/id", and of keys, as in "/lines/0/#1". */
type Texts = Map<string, string>;
type Replace = (value: unknown, path: string) => unknown;

/**
 * Finds the generated values of one payload. Create it before `parse` runs, which may change the
 * payload in place.
 *
 * A value is generated if the payload lacks it, and it differs in a second run of `parse` or looks
 * like a time. Two runs can read the same second or day from a clock. Such a time is only a guess,
 * so the largest ones are left out if the rest then fits into any fence.
 */
export class GeneratedValues {
  readonly #sent: Texts;

  constructor(payload: unknown) {
    this.#sent = textsOf(payload);
  }

  /** Returns the generated values of a parsed payload as JSON, or undefined if it has none. */
  async find(parsed: unknown, parseAgain: () => Promise<unknown>): Promise<string | undefined> {
    const changed = [...textsOf(parsed)].filter(([path, text]) => this.#sent.get(path) !== text);
    if (!changed.length) return undefined;
    // Values are compared by name and by text, because `parse` may move a field or convert a time.
    const given = [...this.#sent].filter(([, text]) => text);
    const names = new Set(given.map(([path]) => nameOf(path)));
    const texts = new Set(this.#sent.values());
    const keys = new Set(given.filter(([path]) => isKey(path)).map(([, key]) => nameOf(key)));
    const isSent = (path: string, text: string) =>
      isKey(path) ? keys.has(nameOf(text)) : texts.has(text);
    const isClock = (path: string, text: string) =>
      text.length <= TIME_CHARS_MAX && TIME.test(text) && !names.has(nameOf(path));
    const added = changed.filter(([path, text]) => !isSent(path, text) || isClock(path, text));
    if (!added.length) return undefined;
    const again = textsOf(await parseAgain());
    const varying = added.filter(([path, text]) => text !== again.get(path));
    const guesses = added
      .filter(([path, text]) => text === again.get(path) && isClock(path, text))
      .sort((one, other) => one.join().length - other.join().length);
    if (!varying.length && !guesses.length) return undefined;
    const encoded = (count: number) =>
      JSON.stringify(Object.fromEntries([...varying, ...guesses.slice(0, count)]));
    for (let count = guesses.length; ; count = Math.floor(count / 2)) {
      const smaller = encoded(count);
      if (Buffer.byteLength(smaller) <= BYTES_MAX) return smaller;
      if (!count) return encoded(guesses.length);
    }
  }
}

function isKey(path: string): boolean {
  return /\/#\d+$/.test(path);
}

/** Returns a path without the differences between naming styles. */
function nameOf(path: string): string {
  return path.replace(/[_-]/g, "").toLowerCase();
}

/** Returns a parsed call with stored values, which get the types of the values they replace. */
export function withGenerated<T extends { payload: unknown }>(call: T, stored: string | null): T {
  if (!stored) return call;
  const texts: Record<string, string> = JSON.parse(stored);
  const payload = mapValues(call.payload, (value, path) => {
    const text = texts[path];
    if (text === undefined || text === textOf(value)) return value;
    if (types.isDate(value)) return new Date(text);
    if (value instanceof ExactDecimal) return new ExactDecimal(text);
    if (typeof value === "bigint") return BigInt(text);
    if (typeof value === "boolean") return text === "true";
    return typeof value === "number" ? Number(text) : text;
  });
  return { ...call, payload };
}

function textsOf(payload: unknown): Texts {
  const texts: Texts = new Map();
  mapValues(payload, (value, path) => {
    texts.set(path, textOf(value));
    return value;
  });
  return texts;
}

function textOf(value: unknown): string {
  return `${types.isDate(value) ? value.toJSON() : value}`;
}

/** Replaces each simple value and key. An object that contains a replaced value is copied, as it may be shared. */
function mapValues(value: unknown, replace: Replace, path = "", outer: unknown[] = []): unknown {
  const isSimple = ["string", "number", "bigint", "boolean"].includes(typeof value);
  if (isSimple || types.isDate(value) || value instanceof ExactDecimal) return replace(value, path);
  if (typeof value !== "object" || !value || ArrayBuffer.isView(value) || outer.includes(value))
    return value;
  const inside = [...outer, value];
  if (types.isMap(value) || types.isSet(value)) {
    const items: any[] = [...value];
    const mapped = mapValues(items, replace, path, inside) as any[];
    return mapped === items ? value : types.isMap(value) ? new Map(mapped) : new Set(mapped);
  }
  const prototype = Object.getPrototypeOf(value);
  const isInstance = prototype && Object.getPrototypeOf(prototype);
  const object = isInstance ? value : mapKeys(value, replace, path);
  const changed = Object.entries(object).flatMap(([key, item]) => {
    const mapped = mapValues(item, replace, `${path}/${key}`, inside);
    return Object.is(mapped, item) ? [] : [[key, mapped] as const];
  });
  if (!changed.length) return object;
  const changes = Object.fromEntries(changed);
  if (Array.isArray(value)) return Object.assign([...value], changes);
  // A copy of a class's instance would lack its private fields.
  return isInstance && !Object.isFrozen(value)
    ? Object.assign(value, changes)
    : Object.setPrototypeOf({ ...object, ...changes }, prototype);
}

/** Replaces the keys of a plain object by their positions, in a copy if any of them changes. */
function mapKeys(object: object, replace: Replace, path: string): object {
  const entries = Object.entries(object);
  const renamed = entries.map(([key, item], n) => [replace(key, `${path}/#${n}`), item]);
  return renamed.every(([key], n) => key === entries[n]![0])
    ? object
    : Object.setPrototypeOf(Object.fromEntries(renamed), Object.getPrototypeOf(object));
}
