// The rate limit that a participant declares for an action.

import { inspect } from "node:util";
import { checkOptions } from "./options.js";

/** The rate at which the coordinators call the actions that have a limit with this name. */
export interface RateLimit {
  /**
   * A lower-case identifier, such as the name of a provider. The actions of a participant with this
   * name share the rate. If their rates differ, the lowest applies.
   */
  name: string;
  /**
   * The requests that all instances together may send in a second, from 0.001 to 100,000. Declare a
   * fifth less than the provider allows.
   */
  perSecond: number;
  /** The most requests that one call of this action sends, from 1 to 100; by default 1. */
  requests?: number;
}

/** A rate limit in the request with which an instance registers. @internal */
export interface WireRateLimit {
  name: string;
  per_second: number;
  requests: number;
}

/** Converts the option `rateLimit` of an action. Throws a TypeError if it is invalid. @internal */
export function wireRateLimit(action: string, limit: RateLimit): WireRateLimit {
  const place = `the rateLimit of ${action}`;
  checkOptions(place, limit, ["name", "perSecond", "requests"]);
  const { name, perSecond, requests = 1 } = limit;
  const invalid = (rule: string, value: unknown) =>
    new TypeError(`trypact: ${place} must ${rule}, got ${inspect(value)}`);
  if (typeof name !== "string" || !/^[a-z_][a-z0-9_]{0,63}$/.test(name)) {
    const characters = "lower-case letters, digits and underscores";
    throw invalid(`have a name of 1 to 64 ${characters} that does not start with a digit`, name);
  }
  if (!Number.isFinite(perSecond) || perSecond < 0.001 || perSecond > 100_000) {
    throw invalid("allow 0.001 to 100000 requests a second, as a number in perSecond", perSecond);
  }
  if (!Number.isInteger(requests) || requests < 1 || requests > 100) {
    throw invalid("count a call as 1 to 100 requests", requests);
  }
  return { name, per_second: perSecond, requests };
}
