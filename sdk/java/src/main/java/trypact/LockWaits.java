package trypact;

import java.time.Duration;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import trypact.internal.Failures;

/**
 * Keeps the calls for a locked row from taking all connections of a database. A waiter is a call
 * that has had a lock timeout, or resembles such calls. See
 * docs/decisions/0046-short-waits-while-a-row-is-locked.md.
 */
final class LockWaits {
  /** The answer to a waiter. The coordinator's own back-off would make a Confirm stuck in 10 s. */
  static final class Locked extends RetryLater {
    static final String BODY =
        "{\"retry\":\"the call needs a lock that another local transaction holds\"}";

    Locked(int attempt) {
      super(
          Duration.ofSeconds(
              Math.round(Math.min(Math.pow(2, attempt - 1), 10) * (0.5 + Math.random()))));
    }
  }

  /** The limit for the lock waits of a call, which `trypact_enter` applies. */
  enum Wait {
    LONG("long"),
    SHORT("short");

    final String wireName;

    Wait(String wireName) {
      this.wireName = wireName;
    }
  }

  /** Runs a call with its limit. */
  interface Limited {
    String run(Wait wait) throws Exception;
  }

  /** The values of the calls that consecutive lock timeouts of one handler have in common. */
  private record Pattern(Set<String> values, int timeouts) {}

  // Waits are short for this long after a long wait has failed.
  private static final long SHORT_WAITS_NS = 15_000_000_000L;
  // Meanwhile one waiter gets a long wait at this interval, to find out whether the lock remains.
  private static final long PROBE_INTERVAL_NS = 5_000_000_000L;
  private static final int RUNNING_MAX = 2;
  private static final int WAITERS_MAX = 50_000;
  // After so many timeouts, a call with the same values is a waiter from its first attempt.
  private static final int PATTERN_TIMEOUTS = 10;

  private final Set<String> waiters = new HashSet<>();
  private final Set<String> running = new HashSet<>();
  private final Map<String, Pattern> patterns = new ConcurrentHashMap<>();
  private long shortUntil = System.nanoTime();
  private long probeAt = shortUntil;

  String limit(CallRequest call, Limited work) throws Exception {
    String key = String.join(" ", call.text("xid"), call.text("branch_id"), call.text("operation"));
    String route = call.text("action") + " " + call.text("operation");
    int attempt = call.field("attempt").asInt();
    Pattern pattern = patterns.get(route);
    boolean matches = pattern != null && call.values().containsAll(pattern.values);
    Wait wait = admit(key, attempt, matches && pattern.timeouts >= PATTERN_TIMEOUTS);
    try {
      String answer = work.run(wait);
      if (matches) {
        patterns.remove(route);
      }
      return answer;
    } catch (Exception error) {
      if (!Failures.isLockTimeout(error)) {
        throw error;
      }
      synchronized (this) {
        if (waiters.add(key)) {
          patterns.merge(route, new Pattern(call.values(), 1), LockWaits::common);
        }
        shortUntil = wait == Wait.LONG ? System.nanoTime() + SHORT_WAITS_NS : shortUntil;
      }
      Participant.LOG.log(System.Logger.Level.WARNING, key + " got no lock: " + error);
      throw new Locked(attempt);
    } finally {
      synchronized (this) {
        running.remove(key);
      }
    }
  }

  /** Whether a long wait has recently failed, so that a row is probably still locked. */
  synchronized boolean areShort() {
    return System.nanoTime() - shortUntil < 0;
  }

  private static Pattern common(Pattern old, Pattern added) {
    added.values.retainAll(old.values);
    return new Pattern(added.values, old.timeouts + 1);
  }

  private synchronized Wait admit(String key, int attempt, boolean resemblesWaiters) {
    long now = System.nanoTime();
    if (!areShort() || waiters.size() >= WAITERS_MAX) {
      waiters.clear();
      patterns.clear();
      return Wait.LONG;
    }
    if (resemblesWaiters || waiters.contains(key)) {
      if (running.size() == RUNNING_MAX || !running.add(key)) {
        throw new Locked(attempt);
      }
      if (now - probeAt >= 0) {
        probeAt = now + PROBE_INTERVAL_NS;
        return Wait.LONG;
      }
    }
    return Wait.SHORT;
  }
}
