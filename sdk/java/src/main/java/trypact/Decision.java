package trypact;

import com.fasterxml.jackson.annotation.JsonValue;
import java.util.Locale;

/** The decision about a transaction. CONFIRM and CANCEL never change. */
public enum Decision {
  UNDECIDED,
  CONFIRM,
  CANCEL;

  /** Returns the name in the protocol and in JSON, which is in lower case. */
  @JsonValue
  public String wireName() {
    return name().toLowerCase(Locale.ROOT);
  }

  /**
   * Returns the constant with a {@link #wireName}. Throws {@link IllegalArgumentException}
   * otherwise.
   */
  public static Decision of(String wireName) {
    return valueOf(wireName.toUpperCase(Locale.ROOT));
  }
}
