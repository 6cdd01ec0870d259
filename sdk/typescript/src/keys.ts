// Turns the parts of an idempotency key into an xid, as the libraries of all languages do.

import { RequestRefused } from "./errors.js";

/** A part of an idempotency key. A missing part has a type too, because it is rejected at run time. */
export type KeyPart = string | number | bigint | null | undefined;

// A key has at most 120 characters, which leaves room in the xid for the suffix of an attempt.
const KEY = /^[!-~]{1,120}$/;

/**
 * Returns the xid that {@link Client.start} gives the option `key` with these parts, for `cancel`,
 * `extend` and `get`. The parts are joined with `-`, and escaped so that no two keys share an xid.
 *
 * @throws {@link RequestRefused} with INVALID_ARGUMENT if a part is blank or missing, or if the
 *   result is not 1 to 120 visible ASCII characters, or ends in `~NUMBER`
 */
export function xidOf(...parts: KeyPart[]): string {
  const texts = parts.map(textOf);
  const last = texts.pop() ?? "";
  const xid = [...texts.map((text) => text.replace(/[-~]/g, "~$&")), last].join("-");
  if (!KEY.test(xid)) {
    throw invalidKey("the idempotency key must have 1 to 120 ASCII characters, and no space");
  }
  checkNoAttempt(xid);
  return xid;
}

/**
 * Rejects the xid of an attempt as a key. It would start a second series of attempts, and each
 * series could confirm one.
 * @internal
 */
export function checkNoAttempt(key: string): void {
  if (!/~\d+$/.test(key)) return;
  throw invalidKey(`${key} is the xid of an attempt; pass a key that does not end in ~NUMBER`, key);
}

/** Rejects a key as the coordinator does, because it is a user's input. @internal */
export function invalidKey(detail: string, xid = ""): RequestRefused {
  return new RequestRefused(xid, 400, "INVALID_ARGUMENT", detail);
}

function textOf(part: KeyPart, index: number): string {
  if (typeof part === "string" && part.trim()) return part;
  // Only exact integers are accepted, because NaN and rounded ids would merge several users' keys.
  if (typeof part === "bigint" || Number.isSafeInteger(part)) return String(part);
  throw invalidKey(`part ${index + 1} of the idempotency key must be a text or an integer`);
}
