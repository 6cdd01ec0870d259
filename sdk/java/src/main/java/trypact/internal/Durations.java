package trypact.internal;

import java.time.Duration;

/** Converts durations to the milliseconds of the protocol. */
public final class Durations {
  private Durations() {}

  /** Rounds up, because 0 selects the coordinator's default. Throws for a negative duration. */
  public static long toMillis(String name, Duration duration) {
    if (duration.isNegative()) {
      throw new IllegalArgumentException(name + " must not be negative, got " + duration);
    }
    return duration.plusNanos(999_999).toMillis();
  }
}
