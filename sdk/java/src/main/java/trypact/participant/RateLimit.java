package trypact.participant;

import java.util.Objects;

/**
 * The rate at which the coordinators call the actions that have a limit with this name.
 *
 * <pre>{@code
 * payments.rateLimit(REFUND, RateLimit.of("psp", 8).requests(3));
 * }</pre>
 *
 * @param name a lower-case identifier, such as the name of a provider. The actions of a participant
 *     with this name share the rate. If their rates differ, the lowest applies.
 * @param perSecond the requests that all instances together may send in a second, from 0.001 to
 *     100,000. Declare a fifth less than the provider allows.
 * @param requests the most requests that one call of this action sends, from 1 to 100
 */
public record RateLimit(String name, double perSecond, int requests) {
  /** Throws an {@link IllegalArgumentException} if a field is invalid. */
  public RateLimit {
    if (!Objects.requireNonNull(name, "name").matches("[a-z_][a-z0-9_]{0,63}")) {
      throw new IllegalArgumentException(
          "a rate limit must have a name of 1 to 64 lower-case letters, digits and underscores"
              + " that does not start with a digit, got \"%s\"".formatted(name));
    }
    if (Double.isNaN(perSecond) || perSecond < 0.001 || perSecond > 100_000) {
      throw new IllegalArgumentException(
          "a rate limit must allow 0.001 to 100000 requests a second, got " + perSecond);
    }
    if (requests < 1 || requests > 100) {
      throw new IllegalArgumentException(
          "a rate limit must count a call as 1 to 100 requests, got " + requests);
    }
  }

  /** Returns a limit under which each call counts as one request. */
  public static RateLimit of(String name, double perSecond) {
    return new RateLimit(name, perSecond, 1);
  }

  /** Returns this limit for an action whose calls send up to this number of requests. */
  public RateLimit requests(int requests) {
    return new RateLimit(name, perSecond, requests);
  }
}
