package trypact;

import java.time.Duration;
import java.util.HashSet;
import java.util.Set;

/**
 * Keeps the calls for a locked row from taking all connections of a database. A waiter is a call
 * that has had a lock timeout. See docs/decisions/0046-short-waits-while-a-row-is-locked.md.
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

  // Waits are short for this long after a long wait has failed.
  private static final long SHORT_WAITS_NS = 15_000_000_000L;
  // Meanwhile one waiter gets a long wait at this interval, to find out whether the lock remains.
  private static final long PROBE_INTERVAL_NS = 5_000_000_000L;
  private static final int RUNNING_MAX = 2;
  private static final int WAITERS_MAX = 50_000;

  private final Set<String> waiters = new HashSet<>();
  private final Set<String> running = new HashSet<>();
  private long shortUntil = System.nanoTime();
  private long probeAt = shortUntil;

  String limit(Envelope call, int attempt, Limited work) throws Exception {
    String key = String.join(" ", call.xid(), call.branchId(), call.operation());
    String wait = admit(key, attempt);
    try {
      return work.run(wait);
    } catch (Exception error) {
      if (!Failures.isLockTimeout(error)) {
        throw error;
      }
      synchronized (this) {
        waiters.add(key);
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

  private synchronized String admit(String key, int attempt) {
    long now = System.nanoTime();
    if (now - shortUntil >= 0 || waiters.size() >= WAITERS_MAX) {
      waiters.clear();
      return "long";
    }
    if (waiters.contains(key)) {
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
