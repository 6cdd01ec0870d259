package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.security.MessageDigest;
import java.time.Instant;
import java.util.Arrays;
import java.util.Base64;
import java.util.HashSet;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Predicate;
import java.util.function.UnaryOperator;
import javax.crypto.Mac;
import trypact.internal.Ascii;
import trypact.internal.Hmac;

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

  // By the name of the participant. An entry is empty while a registering process has no key.
  private final Map<String, Optional<byte[]>> callKeys = new ConcurrentHashMap<>();
  // Null without a secret.
  private volatile byte[] secretKey;

  /** Throws IllegalArgumentException for a malformed secret. An empty one counts as none. */
  void setSecret(String secret) {
    secretKey = keyOf(secret);
  }

  /** Replaces the call key of a participant that registers; null or "" if it has none now. */
  void setCallKey(String participant, String key) {
    boolean hasKey = key != null && !key.isEmpty();
    callKeys.put(participant, hasKey ? Optional.of(key.getBytes(UTF_8)) : Optional.empty());
  }

  /** Whether a request may be signed with a key that this process has not received. */
  boolean lacksCallKey() {
    return callKeys.values().stream().anyMatch(Optional::isEmpty);
  }

  /**
   * Returns whether the signer of a request may call a participant. A call key is valid only for
   * its own participant, so that its thief gains no other.
   *
   * @throws SecurityException unless the request is signed with one of the keys, and recent
   */
  Predicate<String> verify(UnaryOperator<String> headers, byte[] body) {
    if (secretKey == null && callKeys.isEmpty()) {
      throw new SecurityException(NO_KEY);
    }
    String id = headers.apply("webhook-id");
    String timestamp = headers.apply("webhook-timestamp");
    String received = headers.apply("webhook-signature");
    if (id == null || received == null || timestamp == null || !timestamp.matches("\\d{1,18}")) {
      throw new SecurityException("a signature header is missing or invalid");
    }
    Predicate<byte[]> hasSigned = key -> contains(received, sign(key, id, timestamp, body));
    var participants = new HashSet<String>();
    callKeys.forEach((name, key) -> key.filter(hasSigned).ifPresent(_ -> participants.add(name)));
    boolean hasSecret = Optional.ofNullable(secretKey).filter(hasSigned).isPresent();
    if (!hasSecret && participants.isEmpty()) {
      throw new SecurityException("no signature matches the call key or the signing secret");
    }
    if (Math.abs(Instant.now().getEpochSecond() - Long.parseLong(timestamp)) > TOLERANCE_S) {
      throw new SecurityException("the timestamp differs from this clock by more than 5 minutes");
    }
    return hasSecret ? _ -> true : participants::contains;
  }

  private static boolean contains(String received, String expected) {
    return Arrays.stream(received.split(" "))
        .anyMatch(one -> MessageDigest.isEqual(expected.getBytes(UTF_8), one.getBytes(UTF_8)));
  }

  static byte[] keyOf(String secret) {
    String visible = secret == null ? "" : Ascii.visible(secret);
    if (secret == null || secret.isBlank() || visible.equals(PREFIX)) {
      return null;
    }
    if (!visible.startsWith(PREFIX)) {
      return secret.replaceAll("^\\uFEFF|[\\r\\n]+$", "").getBytes(UTF_8);
    }
    try {
      return Base64.getDecoder().decode(visible.substring(PREFIX.length()));
    } catch (IllegalArgumentException malformed) {
      // The cause is omitted, because its message quotes a character of the secret.
      throw new IllegalArgumentException("the signing secret must be Base64 after " + PREFIX);
    }
  }

  static String sign(byte[] key, String id, String timestamp, byte[] body) {
    Mac mac = Hmac.sha256(key);
    mac.update((id + "." + timestamp + ".").getBytes(UTF_8));
    return "v1," + Base64.getEncoder().encodeToString(mac.doFinal(body));
  }
}
