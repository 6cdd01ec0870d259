package trypact;

import com.fasterxml.jackson.annotation.JsonValue;
import java.util.Locale;

/** The state of a branch. */
public enum BranchState {
  REGISTERED,
  TRYING,
  TRIED,
  REFUSED,
  CONFIRMING,
  CONFIRMED,
  CANCELLING,
  CANCELLED,
  DELIVERING,
  DELIVERED,
  /** A notice whose last attempt has failed. */
  UNDELIVERED,
  /** A message or a notice for the other decision. */
  NOT_NEEDED,
  /** An operator has settled the branch by hand. */
  SKIPPED;

  /** Returns the name in the protocol and in JSON, which is in lower case. */
  @JsonValue
  public String wireName() {
    return name().toLowerCase(Locale.ROOT);
  }

  /**
   * Returns the constant with a {@link #wireName}. Throws {@link IllegalArgumentException}
   * otherwise.
   */
  public static BranchState of(String wireName) {
    return valueOf(wireName.toUpperCase(Locale.ROOT));
  }
}
