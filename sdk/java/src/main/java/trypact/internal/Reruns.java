package trypact.internal;

import java.util.concurrent.Callable;

/**
 * Runs a local transaction again after its handler has overwritten a stale row. The participant
 * repeats the transaction, and the adapter of an ORM decides what the next run locks.
 */
public final class Reruns {
  /** The number of runs after which a call is postponed. */
  public static final int RUNS_MAX = 5;

  private static final ThreadLocal<StaleRun> EARLIER = new ThreadLocal<>();

  /** Rolls back a run that may have overwritten the change of another transaction. */
  public abstract static class StaleRun extends RuntimeException {
    protected StaleRun() {
      super("another transaction has changed a row that the handler had loaded");
    }

    /** Is called in the next run, when the fence has claimed its rows and limited its waits. */
    protected abstract void beforeNextHandler();
  }

  private Reruns() {}

  /** Repeats a local transaction while it throws StaleRun, up to RUNS_MAX times in all. */
  public static <T> T untilFresh(Callable<T> transaction) throws Exception {
    StaleRun outer = EARLIER.get(); // A callback of a handler may run a transaction of its own.
    try {
      EARLIER.set(null);
      for (int runs = 1; runs < RUNS_MAX; runs++) {
        try {
          return transaction.call();
        } catch (StaleRun stale) {
          EARLIER.set(stale);
        }
      }
      return transaction.call();
    } finally {
      EARLIER.set(outer);
    }
  }

  /** Returns the exception that has ended the previous run, or null in the first run. */
  public static StaleRun earlier() {
    return EARLIER.get();
  }

  /** Must be called just before a handler or an effect. */
  public static void beforeHandler() {
    StaleRun earlier = EARLIER.get();
    if (earlier != null) {
      earlier.beforeNextHandler();
    }
  }
}
