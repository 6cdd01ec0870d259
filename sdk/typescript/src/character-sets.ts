// On a connection that lacks some characters, such as MySQL's utf8 or latin1, results and reasons
// are stored in ASCII with the escapes of JSON.

// These queries select "yes" if every character passes through the connection and the database.
export const UNICODE_ON_MYSQL =
  "SELECT IF(@@character_set_client = 'utf8mb4' AND @@character_set_connection = 'utf8mb4' AND " +
  "COALESCE(@@character_set_results, '') IN ('utf8mb4', 'binary', ''), 'yes', 'no')";
export const UNICODE_ON_POSTGRESQL =
  "SELECT CASE WHEN getdatabaseencoding() = 'UTF8' AND pg_client_encoding() = 'UTF8' " +
  "THEN 'yes' ELSE 'no' END";

// A key with its quotes and colon cannot occur within a string.
const UNREAD_FIELDS = /"(?:metadata|payload)":/;
const INSPECTION = /"operation": ?"inspect"/;
const NON_ASCII = /[\u0080-\uffff]/g;
const REFUSAL = /^\{"refused"/;
// An escaped character in a stored reason, with the backslashes that JSON has doubled.
const STORED_ESCAPE =
  /\\\\ud[89ab][0-9a-f]{2}\\\\ud[c-f][0-9a-f]{2}|\\\\u(?!d[89a-f])[0-9a-f]{4}|\\./g;

type IsUnicode = () => Promise<boolean>;

/** Returns what a routine receives: a call without its payload, and texts that can be stored. */
export async function argumentsOf(routine: string, values: string[], isUnicode: IsUnicode) {
  const isFinish = routine === "trypact_finish";
  const texts = values
    .map((value, index) => (index === 0 && !isFinish ? withoutPayload(value) : value))
    // Only a reason can have a NUL, which PostgreSQL rejects.
    .map((value) => value.replaceAll("\0", "?"));
  if (texts.every((text) => text.search(NON_ASCII) < 0) || (await isUnicode())) return texts;
  return texts.map((text) => {
    // trypact_finish decodes a reason, which must stay escaped.
    const prefix = isFinish && REFUSAL.test(text) ? "\\\\u" : "\\u";
    return text.replace(NON_ASCII, (it) => prefix + it.charCodeAt(0).toString(16).padStart(4, "0"));
  });
}

/** Returns an answer with the characters that `argumentsOf` has escaped in its reason. */
export async function withReason(routine: string, answer: string | null, isUnicode: IsUnicode) {
  const isRefusal = answer !== null && routine !== "trypact_try_result" && REFUSAL.test(answer);
  if (!isRefusal || !answer.includes("\\\\u") || (await isUnicode())) return answer;
  return answer.replace(STORED_ESCAPE, (escape) => escape.replaceAll("\\\\u", "\\u"));
}

function withoutPayload(body: string): string {
  const at = body.search(UNREAD_FIELDS);
  const head = body.slice(0, at);
  return at < 0 || INSPECTION.test(head) ? body : `${head}"payload":null}`;
}
