// Reads and writes JSON without rounding its numbers.

const NUMBER = /^-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?$/;
const INTEGER = /^-?\d+$/;
// The exponent of the smallest `number`.
const EXPONENT_MAX = 324;
// The texts of numbers such as 19.90, by the parsed object or array that has them.
const WRITTEN = new WeakMap<object, Map<string, string>>();

/** A decimal with all its digits, for JSON, pg and mysql2. Arithmetic on it throws a TypeError. */
export class ExactDecimal {
  constructor(readonly text: string) {
    if (!NUMBER.test(text)) throw new TypeError(`${text} is not a JSON number`);
  }

  /**
   * Reads a field of a payload or a result with its scale, from a JSON number or a string. Throws
   * for any other value, and for a decimal beyond the range of a `number`.
   */
  static field(parent: unknown, key: string | number): ExactDecimal {
    const value = (parent as Record<string, unknown> | null)?.[key];
    const written = WRITTEN.get(parent as object)?.get(String(key));
    const text = written && Number(written) === value ? written : String(value);
    if (Array.isArray(value) || !NUMBER.test(text)) {
      throw new TypeError(`${key} is not a decimal number`);
    }
    return new ExactDecimal(withoutExponent(text));
  }

  /** Called by pg for a parameter. */
  toPostgres(): string {
    return withoutExponent(this.text);
  }

  /** Called by mysql2. MySQL would calculate with a string or an exponent as with a float. */
  toSqlString(): string {
    return withoutExponent(this.text);
  }

  [Symbol.toPrimitive](hint: string): string {
    if (hint === "string") return this.text;
    throw new TypeError("a number would round this decimal; use its text");
  }
}

/**
 * Parses JSON. An unsafe integer becomes a bigint, and a longer decimal an ExactDecimal. With
 * `keepsScale`, so does a number such as 19.90, so that `stringify` returns the same text.
 * @internal
 */
export function parse(text: string, keepsScale = false): unknown {
  return JSON.parse(text, function (this: object, key, value: unknown, { source }) {
    if (typeof value !== "number") return value;
    const token = source!;
    if (String(value) === token && fitsNumber(token)) return value;
    if (keepsScale) return new ExactDecimal(token);
    if (!fitsNumber(token)) return INTEGER.test(token) ? BigInt(token) : new ExactDecimal(token);
    WRITTEN.getOrInsertComputed(this, () => new Map()).set(key, token);
    return value;
  });
}

/**
 * Returns JSON, also for bigint and ExactDecimal. Throws a TypeError for a value that JSON would
 * alter, such as NaN or a Map.
 * @internal
 */
export function stringify(root: unknown, allowsDates = true): string {
  const text = JSON.stringify(root ?? null, function (this: any, key, value: unknown) {
    rejectAltered(this[key], value, key || "the value", allowsDates);
    const isExact = typeof value === "bigint" || value instanceof ExactDecimal;
    return isExact ? JSON.rawJSON(`${value}`) : value;
  });
  if (text === undefined) throw new TypeError(`JSON cannot represent this ${typeof root}`);
  return text;
}

/**
 * Returns the JSON of a result, which must have no Date. Drivers read a day or a local time as a
 * Date in the process's zone, and a Cancel would write its text in UTC, which may be another day.
 * @internal
 */
export function stringifyResult(result: unknown): string {
  return stringify(result, false);
}

/** `converted` is the value after its `toJSON`. */
function rejectAltered(value: unknown, converted: unknown, key: string, allowsDates: boolean) {
  if (typeof converted === "number" && !Number.isFinite(converted)) {
    throw new TypeError(`${converted} is not a JSON number`);
  }
  if (converted instanceof Map || converted instanceof Set) {
    throw new TypeError(`${key} would be empty in JSON; use an object or an array`);
  }
  if (converted instanceof Promise) {
    throw new TypeError(`${key} is a Promise, which is empty in JSON; use its awaited value`);
  }
  if (value instanceof Uint8Array) {
    throw new TypeError(`${key} has bytes, which JSON lacks; use a string such as base64`);
  }
  if (value instanceof Date && !allowsDates) {
    throw new TypeError(
      `${key} is a Date, which a Confirm or Cancel would receive as a string in UTC; use ` +
        "the column as text, or toISOString() with `new Date` where the result is read",
    );
  }
  if (value instanceof Date && converted === null) throw new TypeError(`${key} is an invalid Date`);
}

function withoutExponent(text: string): string {
  const [, sign, whole = "", fraction = "", exponent = "0"] =
    /^(-?)(\d+)(?:\.(\d+))?(?:e(.+))?$/i.exec(text)!;
  if (Math.abs(Number(exponent)) > EXPONENT_MAX || !Number.isFinite(Number(text))) {
    throw new RangeError("a decimal is too large or too small for a number");
  }
  const scale = fraction.length - Number(exponent);
  const digits = (whole + fraction + "0".repeat(Math.max(0, -scale)))
    .replace(/^0+(?=.)/, "")
    .padStart(scale + 1, "0");
  return sign + (scale > 0 ? `${digits.slice(0, -scale)}.${digits.slice(-scale)}` : digits);
}

function fitsNumber(token: string): boolean {
  const digits = (text: string) => /[1-9](?:\d*[1-9])?/.exec(text.replace(/e.*|\./gi, ""))?.[0];
  const number = Number(token);
  if (INTEGER.test(token)) return Number.isSafeInteger(number);
  return digits(token) === digits(String(number));
}
