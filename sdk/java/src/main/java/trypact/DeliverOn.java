package trypact;

import com.fasterxml.jackson.annotation.JsonValue;
import java.util.Locale;

/** The decisions after which a message or a notice is delivered. */
public enum DeliverOn {
  CONFIRM,
  CANCEL,
  ANY;

  /** Returns the name in the protocol and in JSON, which is in lower case. */
  @JsonValue
  public String wireName() {
    return name().toLowerCase(Locale.ROOT);
  }

  /**
   * Returns the constant with a {@link #wireName}. Throws {@link IllegalArgumentException}
   * otherwise.
   */
  public static DeliverOn of(String wireName) {
    return valueOf(wireName.toUpperCase(Locale.ROOT));
  }
}
