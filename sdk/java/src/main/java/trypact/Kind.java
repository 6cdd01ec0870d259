package trypact;

import com.fasterxml.jackson.annotation.JsonValue;
import java.util.Locale;

/** The kind of a branch. */
public enum Kind {
  /** Reserves with its Try, and gets a Confirm or a Cancel. */
  TCC,
  /** Takes effect with its Try, which a Cancel compensates. */
  SAGA,
  /** Is delivered after the decision, until its handler succeeds. */
  MESSAGE,
  /** A message that is given up after a limited number of attempts. */
  NOTICE;

  /** Returns the name in the protocol and in JSON, which is in lower case. */
  @JsonValue
  public String wireName() {
    return name().toLowerCase(Locale.ROOT);
  }

  /**
   * Returns the constant with a {@link #wireName}. Throws {@link IllegalArgumentException}
   * otherwise.
   */
  public static Kind of(String wireName) {
    return valueOf(wireName.toUpperCase(Locale.ROOT));
  }
}
