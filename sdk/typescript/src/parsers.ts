// The two forms of the option `parse`.

/** A schema of Zod, Valibot, ArkType or another library that follows https://standardschema.dev. */
export interface StandardSchema<T> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validation<T> | Promise<Validation<T>>;
  };
}

type Validation<T> =
  { readonly value: T; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

type Path = (string | number)[];

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** Checks a JSON value and gives it the type T: a function that throws for others, or a schema. */
export type Parser<T> = ((payload: any) => T | Promise<T>) | StandardSchema<T>;

/** Throws a TypeError unless `parse` has one of its two forms. @internal */
export function checkParser(name: string, parse: unknown): void {
  if (typeof parse === "function" || isSchema(parse)) return;
  throw new TypeError(
    `trypact: ${name} needs the option parse, which is a function or a Standard Schema`,
  );
}

/**
 * Returns a parser as a function.
 *
 * @param keepsFields makes a schema fail for a field that it would strip, as `z.object` does
 * @internal
 */
export function toFunction<T>(parser: Parser<T>, owner?: object, keepsFields = false) {
  if (!isSchema(parser)) return parser.bind(owner);
  return async (payload: unknown): Promise<T> => {
    const validation = await parser["~standard"].validate(payload);
    if (validation.issues) throw new TypeError(validation.issues.map(describeIssue).join("; "));
    const unknown = keepsFields && (await unknownField(parser, payload, validation.value));
    if (unknown) throw new TypeError(`${unknown.join(".")} is unknown to the schema`);
    return validation.value;
  };
}

/** A schema of ArkType is a function too, which returns its errors instead of throwing them. */
function isSchema(parse: unknown): parse is StandardSchema<unknown> {
  return typeof (parse as StandardSchema<unknown> | null)?.["~standard"]?.validate === "function";
}

function describeIssue({ message, path = [] }: Issue): string {
  const keys = path.map((step) => String(typeof step === "object" ? step.key : step));
  return keys.length ? `${keys.join(".")}: ${message}` : message;
}

/**
 * Returns the path of the first field that a schema has stripped. A schema may also have moved or
 * removed a field that it knows, and then rejects a value that no JSON has in its place.
 */
async function unknownField(schema: StandardSchema<unknown>, sent: unknown, parsed: unknown) {
  const knownNames = new Set<string>();
  for (const path of missingFields(sent, parsed)) {
    // Indexes are removed from the name, so that one test serves all elements of a list.
    const name = JSON.stringify(path.map((key) => (typeof key === "number" ? 0 : key)));
    if (knownNames.has(name)) continue;
    if (await accepts(schema, replaced(sent, path, Symbol()))) return path;
    knownNames.add(name);
  }
  return undefined;
}

/** Yields the path of each field that has a value in `sent`, and is missing in `parsed`. */
function* missingFields(sent: any, parsed: any, parent: Path = []): Generator<Path> {
  if (!hasFields(sent) || !hasFields(parsed)) return;
  if (Array.isArray(sent) !== Array.isArray(parsed)) return;
  for (const [key, value] of Array.isArray(sent) ? sent.entries() : Object.entries(sent)) {
    if (value !== null && !(key in parsed)) yield [...parent, key];
    else yield* missingFields(value, parsed[key], [...parent, key]);
  }
}

async function accepts(schema: StandardSchema<unknown>, payload: unknown): Promise<boolean> {
  try {
    return !(await schema["~standard"].validate(payload)).issues;
  } catch {
    return false;
  }
}

/** Returns a copy of `root` that has `value` at this path. */
function replaced(root: any, [key, ...rest]: Path, value: unknown): unknown {
  if (key === undefined) return value;
  const copy = Array.isArray(root) ? [...root] : { ...root };
  copy[key] = replaced(root[key], rest, value);
  return copy;
}

/** An instance of a class is the result of a conversion, whose fields may differ. */
function hasFields(value: unknown): boolean {
  if (typeof value !== "object" || value === null) return false;
  return Array.isArray(value) || !Object.getPrototypeOf(Object.getPrototypeOf(value) ?? value);
}
