package trypact.internal;

import java.util.concurrent.Callable;

/**
 * Runs a local transaction again after its handler has overwritten a stale row. The participant
 * repeats the transaction, and the adapter of an ORM decides what the next run locks.
 */
public final class Reruns {
  /** The number of runs after which a call is postponed. */
  public static final int RUNS_MAX = 5;

  // Its value is null in the first run, because a callback of a handler may run a transaction of
  // its own, which must not see the exception of the handler's transaction.
  private static final ScopedValue<StaleRun> EARLIER = ScopedValue.newInstance();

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
    StaleRun earlier = null;
    for (int runs = 1; runs < RUNS_MAX; runs++) {
      try {
        return ScopedValue.where(EARLIER, earlier).call(transaction::call);
      } catch (StaleRun stale) {
        earlier = stale;
      }
    }
    return ScopedValue.where(EARLIER, earlier).call(transaction::call);
  }

  /** Returns the exception that has ended the previous run, or null in the first run. */
  public static StaleRun earlier() {
    return EARLIER.isBound() ? EARLIER.get() : null;
  }

  /** Must be called just before a handler or an effect. */
  public static void beforeHandler() {
    StaleRun earlier = earlier();
    if (earlier != null) {
      earlier.beforeNextHandler();
    }
  }
}
