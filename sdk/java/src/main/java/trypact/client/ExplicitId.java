package trypact.client;

import java.util.concurrent.atomic.AtomicBoolean;

/** The id of {@link Transaction#withCallId}, which only one call of that block can take. */
final class ExplicitId {
  final String value;
  private final AtomicBoolean isTaken = new AtomicBoolean();
  private volatile boolean isOptional;

  ExplicitId(String value) {
    if (value == null || !value.matches("[!-~&&[^/]]+")) {
      throw new IllegalArgumentException(
          "the call id \"%s\" is invalid; use one or more visible ASCII characters other than a slash"
              .formatted(value));
    }
    this.value = value;
  }

  /** Returns false if another call has taken the id. */
  boolean take() {
    return isTaken.compareAndSet(false, true);
  }

  /** Permits the block to make no call, as when a circuit breaker skips an optional call. */
  void markOptional() {
    isOptional = true;
  }

  boolean lacksCall() {
    return !isTaken.get() && !isOptional;
  }
}
