// JSON without rounding. JSON.parse gives a reviver the text of a number only from Node 21 on, so
// a number that would be rounded passes through JSON.parse and JSON.stringify as a marked string.

import { randomUUID } from "node:crypto";

const NUMBER = /-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?/.source;
const STRING_OR_NUMBER = new RegExp(`"[^"\\\\]*(?:\\\\.[^"\\\\]*)*"|${NUMBER}`, "g");
const ONLY_NUMBER = new RegExp(`^${NUMBER}$`);
const INTEGER = /^-?\d+$/;
// Random, so that no payload can contain it.
const MARK = randomUUID();
const MARKED = new RegExp(`"${MARK}([^"]+)"`, "g");

/** A JSON number with more digits than a `number` has. Arithmetic on it throws a TypeError. */
export class ExactDecimal {
  constructor(readonly text: string) {
    if (!ONLY_NUMBER.test(text)) throw new TypeError(`${text} is not a JSON number`);
  }

  [Symbol.toPrimitive](hint: string): string {
    if (hint === "string") return this.text;
    throw new TypeError("a number would round this decimal; use its text");
  }
}

/** Parses JSON. An unsafe integer becomes a bigint, and a longer decimal an ExactDecimal. */
export function parse(text: string): unknown {
  const marked = text.replace(STRING_OR_NUMBER, (token) =>
    token.startsWith('"') || fitsNumber(token) ? token : `"${MARK}${token}"`,
  );
  return JSON.parse(marked, (_, value: unknown) => {
    if (typeof value !== "string" || !value.startsWith(MARK)) return value;
    const token = value.slice(MARK.length);
    return INTEGER.test(token) ? BigInt(token) : new ExactDecimal(token);
  });
}

/** Returns JSON, also for bigint and ExactDecimal. Throws a TypeError for NaN and Infinity. */
export function stringify(root: unknown): string {
  const text = JSON.stringify(root ?? null, (_, value: unknown) => {
    if (typeof value === "number" && !Number.isFinite(value)) {
      throw new TypeError(`${value} is not a JSON number`);
    }
    return typeof value === "bigint" || value instanceof ExactDecimal ? `${MARK}${value}` : value;
  });
  return text.replace(MARKED, "$1");
}

function fitsNumber(token: string): boolean {
  const digits = (text: string) => /[1-9](?:\d*[1-9])?/.exec(text.replace(/e.*|\./gi, ""))?.[0];
  const number = Number(token);
  if (INTEGER.test(token)) return Number.isSafeInteger(number);
  return digits(token) === digits(String(number));
}
