// Creates the certificate of a participant's own port. Node can sign, but cannot encode X.509, so
// this module writes the few structures of RFC 5280 that the certificate needs.

import { generateKeyPairSync, randomBytes, sign, X509Certificate } from "node:crypto";

const TAG = {
  integer: 0x02,
  bitString: 0x03,
  octetString: 0x04,
  identifier: 0x06,
  utf8String: 0x0c,
  utcTime: 0x17,
  generalizedTime: 0x18,
  sequence: 0x30,
  set: 0x31,
  version: 0xa0,
  extensions: 0xa3,
};
const ECDSA_WITH_SHA256 = identifier("2a8648ce3d040302"); // 1.2.840.10045.4.3.2
const COMMON_NAME = identifier("550403"); // 2.5.4.3
const BASIC_CONSTRAINTS = identifier("551d13"); // 2.5.29.19

/**
 * Returns a self-signed certificate and its key in PEM. The coordinator trusts it because it arrives
 * with the registration, so it is valid at any time, and no clock can interrupt the calls.
 */
export function createCertificate(): { cert: string; key: string } {
  const { publicKey, privateKey } = generateKeyPairSync("ec", { namedCurve: "P-256" });
  // The subject is unique, because OpenSSL looks up the certificates of a shared address by it.
  const subject = encode(TAG.utf8String, Buffer.from(`trypact-${randomBytes(16).toString("hex")}`));
  const name = sequence(encode(TAG.set, sequence(COMMON_NAME, subject)));
  const validity = sequence(
    encode(TAG.utcTime, Buffer.from("700101000000Z")),
    encode(TAG.generalizedTime, Buffer.from("99991231235959Z")),
  );
  const isNoAuthority = sequence(BASIC_CONSTRAINTS, encode(TAG.octetString, sequence()));
  const version3 = encode(TAG.version, encode(TAG.integer, Buffer.of(2)));
  const serialNumber = encode(TAG.integer, Buffer.of(1));
  const algorithm = sequence(ECDSA_WITH_SHA256);
  const signed = sequence(
    version3,
    serialNumber,
    algorithm,
    name,
    validity,
    name,
    publicKey.export({ type: "spki", format: "der" }),
    encode(TAG.extensions, sequence(isNoAuthority)),
  );
  const signature = encode(TAG.bitString, Buffer.of(0), sign("sha256", signed, privateKey));
  return {
    cert: new X509Certificate(sequence(signed, algorithm, signature)).toString(),
    key: privateKey.export({ type: "pkcs8", format: "pem" }).toString(),
  };
}

/** Returns a value of less than 64 KiB in DER. */
function encode(tag: number, ...parts: Buffer[]): Buffer {
  const content = Buffer.concat(parts);
  const size = content.length;
  const bytes = size > 0xff ? [size >> 8, size & 0xff] : [size];
  const length = size < 0x80 ? bytes : [0x80 + bytes.length, ...bytes];
  return Buffer.concat([Buffer.of(tag, ...length), content]);
}

function sequence(...parts: Buffer[]): Buffer {
  return encode(TAG.sequence, ...parts);
}

function identifier(hex: string): Buffer {
  return encode(TAG.identifier, Buffer.from(hex, "hex"));
}
