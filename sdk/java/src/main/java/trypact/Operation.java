package trypact;

import com.fasterxml.jackson.annotation.JsonValue;
import java.util.Locale;

/** An operation that the coordinator calls at a participant. */
public enum Operation {
  TRY,
  CONFIRM,
  CANCEL,
  DELIVER,
  /**
   * Reads, cleans or skips fence rows without a handler. Only {@link
   * trypact.participant.LocalTransactions} gets it. Its transaction may write, so it must not be
   * read-only or run on a replica.
   */
  INSPECT;

  /** Returns the name in the protocol and in JSON, which is in lower case. */
  @JsonValue
  public String wireName() {
    return name().toLowerCase(Locale.ROOT);
  }

  /**
   * Returns the constant with a {@link #wireName}. Throws {@link IllegalArgumentException}
   * otherwise.
   */
  public static Operation of(String wireName) {
    return valueOf(wireName.toUpperCase(Locale.ROOT));
  }
}
