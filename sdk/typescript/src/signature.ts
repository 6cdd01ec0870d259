import { createHmac, timingSafeEqual } from "node:crypto";

// The largest difference between the timestamp of a call and this machine's clock.
const TOLERANCE_S = 5 * 60;

export type Header = (name: string) => string | null | undefined;

const REMEDY =
  "set TRYPACT_SIGNING_SECRET to the secret that `trypact participant add` has printed";
const NO_SECRET = `the participant has no signing secret, so it rejects all calls; ${REMEDY}`;

/** Returns an empty key without a secret, because builds and tests load the application too. */
export function keyOf(secret = ""): Buffer {
  if (["", "whsec_"].includes(secret.trim())) {
    console.warn(`trypact: ${NO_SECRET}`);
    return Buffer.alloc(0);
  }
  const encoded = /^whsec_(.*)/s.exec(secret)?.[1];
  const key = encoded === undefined ? Buffer.from(secret) : Buffer.from(encoded, "base64");
  if (encoded !== undefined && key.toString("base64") !== encoded) {
    throw new Error(`trypact: the signing secret is invalid; ${REMEDY}`);
  }
  return key;
}

/** Returns why a request is not signed as https://www.standardwebhooks.com specifies, if so. */
export function signatureFault(key: Buffer, header: Header, body: Buffer): string | undefined {
  if (key.length === 0) return NO_SECRET;
  const timestamp = header("webhook-timestamp");
  const mac = createHmac("sha256", key).update(`${header("webhook-id")}.${timestamp}.`);
  const expected = Buffer.from(`v1,${mac.update(body).digest("base64")}`);
  const received = (header("webhook-signature") ?? "").split(" ").map((one) => Buffer.from(one));
  if (!received.some((one) => one.length === expected.length && timingSafeEqual(one, expected))) {
    return "no signature matches the signing secret";
  }
  if (Math.abs(Date.now() / 1000 - Number(timestamp)) <= TOLERANCE_S) return undefined;
  return "the timestamp differs from this machine's clock by over 5 minutes";
}
