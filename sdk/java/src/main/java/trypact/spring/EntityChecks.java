package trypact.spring;

import java.sql.Connection;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.internal.jdbc.Failures;

/** Keeps the entities of one run of a handler from overwriting concurrent changes. */
interface EntityChecks {
  EntityChecks NONE = new EntityChecks() {};

  /** Watches the session of this thread's transaction, if it has one, until {@link #end}. */
  static EntityChecks of(PlatformTransactionManager manager, Connection connection) {
    return SpringCallerState.HAS_HIBERNATE ? StaleEntities.watch(manager, connection) : NONE;
  }

  /** Ends the watch, when the session has had its last flush or has rolled back. */
  default void end() {}

  /** Is called when an outermost transactional method begins. */
  default void beforeMethod() {}

  /** Is called when such a method has ended. */
  default void afterMethod() {}

  /** Makes the comparisons that had to follow the writes, after a flush. */
  default void finishComparisons() {}

  /** Throws {@link trypact.internal.Reruns.StaleRun} if the run must be repeated. */
  default void requireFresh() {}

  /**
   * Calls {@link #requireFresh} after an error, which may result from a stale row unless it is a
   * lock timeout.
   */
  default void requireFreshAfter(Exception error) {
    if (Failures.isLockTimeout(error)) {
      return;
    }
    try {
      finishComparisons();
    } catch (RuntimeException second) {
      error.addSuppressed(second); // The error may have ended the transaction.
    }
    requireFresh();
  }
}
