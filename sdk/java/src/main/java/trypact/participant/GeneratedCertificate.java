package trypact.participant;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.security.GeneralSecurityException;
import java.security.KeyPair;
import java.security.KeyPairGenerator;
import java.security.KeyStore;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.ECGenParameterSpec;
import java.util.Base64;
import java.util.HexFormat;
import java.util.UUID;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.security.auth.x500.X500Principal;

/**
 * A self-signed certificate whose key exists only in this process. Coordinators trust it because it
 * arrives with the registration. It is valid at any time, so that no clock can interrupt the calls.
 *
 * <p>The JDK has no public API that creates a certificate, so this class encodes RFC 5280 itself.
 */
record GeneratedCertificate(SSLContext context, String pem) {
  private static final int BIT_STRING = 0x03;
  private static final int UTC_TIME = 0x17;
  private static final int GENERALIZED_TIME = 0x18;
  private static final int SEQUENCE = 0x30;
  private static final byte[] VERSION_3 = HexFormat.of().parseHex("a003020102");
  private static final byte[] SERIAL_NUMBER_1 = HexFormat.of().parseHex("020101");
  private static final byte[] ECDSA_WITH_SHA256 =
      HexFormat.of().parseHex("300a06082a8648ce3d040302");
  // The critical extension basicConstraints with cA = false, so the key can certify no other key.
  private static final byte[] NO_AUTHORITY =
      HexFormat.of().parseHex("a310300e300c0603551d130101ff04023000");

  static GeneratedCertificate create() {
    try {
      var generator = KeyPairGenerator.getInstance("EC");
      generator.initialize(new ECGenParameterSpec("secp256r1"));
      KeyPair keys = generator.generateKeyPair();
      byte[] encoded = selfSigned(keys);
      String lines = Base64.getMimeEncoder(64, new byte[] {'\n'}).encodeToString(encoded);
      String pem = "-----BEGIN CERTIFICATE-----\n" + lines + "\n-----END CERTIFICATE-----\n";
      return new GeneratedCertificate(serving(keys, encoded), pem);
    } catch (GeneralSecurityException | IOException error) {
      throw new IllegalStateException("the JVM cannot create a certificate; pass your own", error);
    }
  }

  private static byte[] selfSigned(KeyPair keys) throws GeneralSecurityException {
    // The subject is unique, because OpenSSL looks up the certificates of a shared address by it.
    byte[] name = new X500Principal("CN=trypact-" + UUID.randomUUID()).getEncoded();
    byte[] validity =
        der(SEQUENCE, time(UTC_TIME, "700101000000Z"), time(GENERALIZED_TIME, "99991231235959Z"));
    byte[] key = keys.getPublic().getEncoded();
    byte[] signed =
        der(
            SEQUENCE,
            VERSION_3,
            SERIAL_NUMBER_1,
            ECDSA_WITH_SHA256,
            name,
            validity,
            name,
            key,
            NO_AUTHORITY);
    var signature = Signature.getInstance("SHA256withECDSA");
    signature.initSign(keys.getPrivate());
    signature.update(signed);
    byte[] unusedBits = {0};
    return der(SEQUENCE, signed, ECDSA_WITH_SHA256, der(BIT_STRING, unusedBits, signature.sign()));
  }

  private static SSLContext serving(KeyPair keys, byte[] encoded)
      throws GeneralSecurityException, IOException {
    Certificate[] chain = {
      CertificateFactory.getInstance("X.509").generateCertificate(new ByteArrayInputStream(encoded))
    };
    char[] password = "unused".toCharArray();
    KeyStore store = KeyStore.getInstance("PKCS12");
    store.load(null, null);
    store.setKeyEntry("participant", keys.getPrivate(), password, chain);
    var managers = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    managers.init(store, password);
    SSLContext context = SSLContext.getInstance("TLS");
    context.init(managers.getKeyManagers(), null, null);
    return context;
  }

  private static byte[] time(int tag, String text) {
    return der(tag, text.getBytes(StandardCharsets.US_ASCII));
  }

  /** Returns the tag, the length and the content of a value in ASN.1's encoding DER. */
  private static byte[] der(int tag, byte[]... parts) {
    var content = new ByteArrayOutputStream();
    for (byte[] part : parts) {
      content.writeBytes(part);
    }
    int length = content.size();
    var value = new ByteArrayOutputStream();
    value.write(tag);
    if (length > 0x7f) {
      value.write(length > 0xff ? 0x82 : 0x81); // the number of the length's bytes
    }
    if (length > 0xff) {
      value.write(length >> 8);
    }
    value.write(length);
    value.writeBytes(content.toByteArray());
    return value.toByteArray();
  }
}
