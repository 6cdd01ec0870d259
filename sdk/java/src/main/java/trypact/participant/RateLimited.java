package trypact.participant;

import java.time.Duration;

/**
 * Rolls a handler back, because a provider has rejected its request as one too many. Unlike after a
 * plain {@link RetryLater}, the coordinator also sends fewer calls of the action, and allows more
 * attempts before the branch is stuck.
 *
 * <p>An exception whose {@code getStatusCode()}, {@code statusCode()} or {@code status()} is 429
 * has the same effect, such as those of Spring's clients and of Feign.
 */
public class RateLimited extends RetryLater {
  /** Requests a retry after a second. */
  public RateLimited() {
    this(Duration.ofSeconds(1));
  }

  /** The delay, such as the provider's Retry-After, is rounded up to whole seconds. */
  public RateLimited(Duration delay) {
    super(delay);
  }

  @Override
  String reason() {
    return "a provider limits its rate";
  }
}
