package trypact;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.time.Instant;
import java.util.Arrays;
import java.util.Base64;
import java.util.function.UnaryOperator;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/** Verifies signatures as https://www.standardwebhooks.com specifies them. */
final class Signatures {
  private static final String PREFIX = "whsec_";
  private static final long TOLERANCE_S = 300;
  private static final String NO_SECRET =
      "the participant has no signing secret, so it rejects all calls; set TRYPACT_SIGNING_SECRET"
          + " to the secret that `trypact participant add` has printed";
  // Null without a secret, which tests and tools that load the application do not have.
  private final SecretKeySpec key;

  Signatures(String secret) {
    if (secret == null || secret.isBlank() || secret.strip().equals(PREFIX)) {
      System.getLogger("trypact").log(System.Logger.Level.WARNING, NO_SECRET);
      key = null;
      return;
    }
    byte[] bytes =
        secret.startsWith(PREFIX)
            ? Base64.getDecoder().decode(secret.strip().substring(PREFIX.length()))
            : secret.getBytes(UTF_8);
    key = new SecretKeySpec(bytes, "HmacSHA256");
  }

  /** Throws SecurityException unless the request is signed with the key, and recent. */
  void verify(UnaryOperator<String> headers, byte[] body) {
    if (key == null) {
      throw new SecurityException(NO_SECRET);
    }
    String id = headers.apply("webhook-id");
    String timestamp = headers.apply("webhook-timestamp");
    String received = headers.apply("webhook-signature");
    if (id == null || received == null || timestamp == null || !timestamp.matches("\\d{1,18}")) {
      throw new SecurityException("a signature header is missing or invalid");
    }
    byte[] expected = sign(id, timestamp, body).getBytes(UTF_8);
    if (Arrays.stream(received.split(" "))
        .noneMatch(one -> MessageDigest.isEqual(expected, one.getBytes(UTF_8)))) {
      throw new SecurityException("no signature matches the signing secret");
    }
    if (Math.abs(Instant.now().getEpochSecond() - Long.parseLong(timestamp)) > TOLERANCE_S) {
      throw new SecurityException("the timestamp differs from this clock by more than 5 minutes");
    }
  }

  String sign(String id, String timestamp, byte[] body) {
    Mac mac = hmac(key.getEncoded());
    mac.update((id + "." + timestamp + ".").getBytes(UTF_8));
    return "v1," + Base64.getEncoder().encodeToString(mac.doFinal(body));
  }

  static Mac hmac(byte[] key) {
    try {
      Mac mac = Mac.getInstance("HmacSHA256");
      mac.init(new SecretKeySpec(key, mac.getAlgorithm()));
      return mac;
    } catch (GeneralSecurityException error) {
      throw new IllegalStateException(error);
    }
  }
}
