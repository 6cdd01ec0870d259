package trypact;

import com.fasterxml.jackson.annotation.JsonValue;
import java.util.Locale;

/** The state of a transaction. */
public enum State {
  TRYING,
  CONFIRMING,
  CANCELLING,
  CONFIRMED,
  CANCELLED;

  /** Returns the name in the protocol and in JSON, which is in lower case. */
  @JsonValue
  public String wireName() {
    return name().toLowerCase(Locale.ROOT);
  }

  /**
   * Returns the constant with a {@link #wireName}. Throws {@link IllegalArgumentException}
   * otherwise.
   */
  public static State of(String wireName) {
    return valueOf(wireName.toUpperCase(Locale.ROOT));
  }
}
