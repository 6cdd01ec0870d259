// Cleans the texts that people save or paste, such as tokens and environment variables.

/**
 * Returns the ASCII of a credential or a certificate. The other characters are a byte order mark, the
 * zeros of UTF-16, and the carriage returns of Windows.
 */
export function asciiOf(text: string): string {
  return text.replace(/[^ -~\n]/g, "").trim();
}

/**
 * Returns an environment variable, or "" if it is not set. A value can have the carriage return of a
 * .env file, or the byte order mark and the line break of a file that has filled it.
 */
export function variable(name: string): string {
  return process.env[name]?.trim() ?? "";
}

/** Returns the last argument of a suggested command, for a POSIX shell. */
export function shellArgument(id: string): string {
  const quoted = /^[\w@%+=:,./-]+$/.test(id) ? id : `'${id.replaceAll("'", `'"'"'`)}'`;
  return id.startsWith("-") ? `-- ${quoted}` : quoted;
}
