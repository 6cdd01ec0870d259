/** Receives a problem and its cause, which is an error or a text. */
export type Log = (message: string, cause: unknown) => void;

/** @internal */
export const logToConsole: Log = (message, cause) => console.error("%s:", message, cause);

/**
 * Returns the text of a cause. After a failed connection, Node's error may have only a code.
 * @internal
 */
export function describe(cause: unknown): string {
  const { message, code } = (cause ?? {}) as NodeJS.ErrnoException;
  return message || code || String(cause);
}
