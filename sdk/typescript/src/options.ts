// Checks the names of options, because JavaScript ignores a misspelt one, such as a timeout.

const printedWarnings = new Set<string>();

/** Throws a TypeError unless `options` is an object that has only allowed fields. */
export function checkOptions(place: string, options: unknown, allowed: readonly string[]): void {
  if (typeof options !== "object" || options === null || options instanceof AbortSignal) {
    throw new TypeError(`trypact: ${place} needs an object of the form { ${allowed.join(", ")} }`);
  }
  const unknown = Object.keys(options).find((name) => !allowed.includes(name));
  if (unknown === undefined) return;
  const similar = similarOption(unknown, allowed);
  const remedy = similar ? `use ${similar}` : `it accepts ${allowed.join(", ")}`;
  throw new TypeError(`trypact: ${place} has no option ${unknown}; ${remedy}`);
}

/** Warns once of a field that resembles a missing option, in an object that may have any fields. */
export function warnOfSpelling(place: string, fields: object, allowed: readonly string[]): void {
  for (const name of Object.keys(fields)) {
    const similar = similarOption(name, allowed);
    if (!similar || similar in fields) continue;
    const warning = `trypact: ${place} has no option ${name}; a similar option is ${similar}`;
    if (!printedWarnings.has(warning)) console.warn(warning);
    printedWarnings.add(warning);
  }
}

/** Throws a TypeError unless a value is missing or a whole number of milliseconds. */
export function checkDuration(name: string, value: unknown): void {
  if (value === undefined || (Number.isSafeInteger(value) && (value as number) >= 0)) return;
  throw new TypeError(`trypact: ${name} must be a whole number of milliseconds, got ${value}`);
}

/** Throws a TypeError unless a value is an array of strings. The coordinator checks the names. */
export function checkParticipants(place: string, value: unknown): void {
  if (Array.isArray(value) && value.every((name) => typeof name === "string")) return;
  throw new TypeError(
    `trypact: ${place} needs names of participants or actions, as in requires: ["a", "b"] ` +
      'or tx.require("a", "b")',
  );
}

function similarOption(name: string, allowed: readonly string[]): string | undefined {
  return allowed.find((option) => stemOf(option) === stemOf(name));
}

/** Returns a name without its case, its separators, "max", and a unit or a plural at its end. */
function stemOf(name: string): string {
  return name
    .toLowerCase()
    .replace(/[_-]|^max|max$/g, "")
    .replace(/(ms|seconds|s)$/, "");
}
