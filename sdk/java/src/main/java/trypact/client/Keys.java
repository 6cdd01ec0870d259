package trypact.client;

import java.util.StringJoiner;
import java.util.UUID;

/** Joins the parts of an idempotency key, in the same way as the other libraries. */
final class Keys {
  // The rest of an xid is for the number of an attempt.
  private static final int BYTES_MAX = 120;

  private Keys() {}

  /** Escapes the dashes of all parts but the last, so that no two lists have the same xid. */
  static String join(Object[] parts) {
    if (parts == null || parts.length == 0) {
      throw invalid("the key needs at least one part");
    }
    var joined = new StringJoiner("-");
    for (int i = 0; i < parts.length; i++) {
      String text = textOf(parts[i]);
      if (text.isBlank()) {
        throw invalid("part %d of the key is blank or missing".formatted(i + 1));
      }
      joined.add(i == parts.length - 1 ? text : text.replace("~", "~~").replace("-", "~-"));
    }
    String key = joined.toString();
    if (key.length() > BYTES_MAX || !key.matches("[!-~]+")) {
      throw invalid("the key must have at most " + BYTES_MAX + " visible ASCII characters");
    }
    rejectAttempt(key);
    return key;
  }

  /**
   * Rejects the xid of an attempt as a key, because it would start a second series of attempts, and
   * each series could confirm one.
   */
  static void rejectAttempt(String key) {
    if (key.matches(".*~\\d+")) {
      throw invalid(key + " is the xid of an attempt; pass a key that does not end in ~NUMBER");
    }
  }

  /**
   * Accepts only a few types as a part, because the text of another object, such as an Optional,
   * may hide a missing value or vary.
   */
  private static String textOf(Object part) {
    return switch (part) {
      case null -> "";
      case String _, Long _, Integer _, UUID _ -> part.toString();
      default ->
          throw new IllegalArgumentException(
              "a part of a key must be a String, a long, an int or a UUID, got "
                  + part.getClass().getName());
    };
  }

  static RequestRefused invalid(String problem) {
    return new RequestRefused("", "INVALID_ARGUMENT", problem);
  }
}
