package trypact;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.security.GeneralSecurityException;
import java.security.MessageDigest;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.UnaryOperator;
import javax.crypto.Mac;
import javax.crypto.spec.SecretKeySpec;

/**
 * Verifies signatures as https://www.standardwebhooks.com specifies them, with the call keys of a
 * registered instance or with the signing secret of a fixed URL.
 */
final class Signatures {
  private static final String PREFIX = "whsec_";
  private static final long TOLERANCE_S = 300;
  private static final String NO_KEY =
      "the participant has no key, so it rejects all calls; register the instance, or pass the"
          + " secret that `trypact participant add` has printed";

  // By the name of the participant.
  private final Map<String, byte[]> callKeys = new ConcurrentHashMap<>();
  // Null without a secret.
  private volatile byte[] secretKey;
  private volatile boolean expectsCallKeys;

  /** Throws IllegalArgumentException for a malformed secret. An empty one counts as none. */
  void setSecret(String secret) {
    secretKey = keyOf(secret);
  }

  void expectCallKeys() {
    expectsCallKeys = true;
  }

  /** Replaces the call key of a participant; null or "" removes it. */
  void setCallKey(String participant, String key) {
    if (key == null || key.isEmpty()) {
      callKeys.remove(participant);
    } else {
      callKeys.put(participant, key.getBytes(UTF_8));
    }
  }

  /** Whether the process registers itself, and has no key for the coordinator's calls now. */
  boolean lacksCallKey() {
    return expectsCallKeys && secretKey == null && callKeys.isEmpty();
  }

  /** Throws SecurityException unless the request is signed with one of the keys, and recent. */
  void verify(UnaryOperator<String> headers, byte[] body) {
    List<byte[]> keys = new ArrayList<>(callKeys.values());
    if (secretKey != null) {
      keys.add(secretKey);
    }
    if (keys.isEmpty()) {
      throw new SecurityException(NO_KEY);
    }
    String id = headers.apply("webhook-id");
    String timestamp = headers.apply("webhook-timestamp");
    String received = headers.apply("webhook-signature");
    if (id == null || received == null || timestamp == null || !timestamp.matches("\\d{1,18}")) {
      throw new SecurityException("a signature header is missing or invalid");
    }
    if (keys.stream().noneMatch(key -> contains(received, sign(key, id, timestamp, body)))) {
      throw new SecurityException("no signature matches the call key or the signing secret");
    }
    if (Math.abs(Instant.now().getEpochSecond() - Long.parseLong(timestamp)) > TOLERANCE_S) {
      throw new SecurityException("the timestamp differs from this clock by more than 5 minutes");
    }
  }

  private static boolean contains(String received, String expected) {
    return Arrays.stream(received.split(" "))
        .anyMatch(one -> MessageDigest.isEqual(expected.getBytes(UTF_8), one.getBytes(UTF_8)));
  }

  static byte[] keyOf(String secret) {
    if (secret == null || secret.isBlank() || secret.strip().equals(PREFIX)) {
      return null;
    }
    return secret.startsWith(PREFIX)
        ? Base64.getDecoder().decode(secret.strip().substring(PREFIX.length()))
        : secret.getBytes(UTF_8);
  }

  static String sign(byte[] key, String id, String timestamp, byte[] body) {
    Mac mac = hmac(key);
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
