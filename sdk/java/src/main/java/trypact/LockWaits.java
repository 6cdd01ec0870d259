package trypact;

import java.time.Duration;
import java.util.Arrays;
import java.util.HashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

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

  /** Runs a call with its "lock_wait" for `trypact_enter`. */
  interface Limited {
    String run(String wait) throws Exception;
  }

  /** The JSON fields that consecutive lock timeouts of one handler have in common. */
  private record Pattern(Set<String> fields, int timeouts) {}

  // Waits are short for this long after a long wait has failed.
  private static final long SHORT_WAITS_NS = 15_000_000_000L;
  // Meanwhile one waiter gets a long wait at this interval, to find out whether the lock remains.
  private static final long PROBE_INTERVAL_NS = 5_000_000_000L;
  private static final int RUNNING_MAX = 2;
  private static final int WAITERS_MAX = 50_000;
  // After so many timeouts, a call with the same fields is a waiter from its first attempt.
  private static final int PATTERN_TIMEOUTS = 10;
  private static final int PATTERN_CHARS_MAX = 4096;

  private final Set<String> waiters = new HashSet<>();
  private final Set<String> running = new HashSet<>();
  private final Map<String, Pattern> patterns = new ConcurrentHashMap<>();
  private long shortUntil = System.nanoTime();
  private long probeAt = shortUntil;

  String limit(Envelope call, String body, int attempt, Limited work) throws Exception {
    String key = String.join(" ", call.xid(), call.branchId(), call.operation());
    String route = call.action() + " " + call.operation();
    Pattern pattern = patterns.get(route);
    boolean matches = pattern != null && fieldsOf(body).containsAll(pattern.fields);
    String wait = admit(key, attempt, matches && pattern.timeouts >= PATTERN_TIMEOUTS);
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
          patterns.merge(route, new Pattern(fieldsOf(body), 1), LockWaits::common);
        }
        shortUntil = wait.equals("long") ? System.nanoTime() + SHORT_WAITS_NS : shortUntil;
      }
      Participant.LOG.log(System.Logger.Level.WARNING, key + " got no lock: " + error);
      throw new Locked(attempt);
    } finally {
      synchronized (this) {
        running.remove(key);
      }
    }
  }

  /** Splits the start of a body into pieces such as `"sku":"tea"`. */
  private static Set<String> fieldsOf(String body) {
    String start = body.substring(0, Math.min(body.length(), PATTERN_CHARS_MAX));
    return new HashSet<>(Arrays.asList(start.split("[,{}\\[\\]]")));
  }

  private static Pattern common(Pattern old, Pattern added) {
    added.fields.retainAll(old.fields);
    return new Pattern(added.fields, old.timeouts + 1);
  }

  private synchronized String admit(String key, int attempt, boolean resemblesWaiters) {
    long now = System.nanoTime();
    if (now - shortUntil >= 0 || waiters.size() >= WAITERS_MAX) {
      waiters.clear();
      patterns.clear();
      return "long";
    }
    if (resemblesWaiters || waiters.contains(key)) {
      if (running.size() == RUNNING_MAX || !running.add(key)) {
        throw new Locked(attempt);
      }
      if (now - probeAt >= 0) {
        probeAt = now + PROBE_INTERVAL_NS;
        return "long";
      }
    }
    return "short";
  }
}
