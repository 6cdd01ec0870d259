package trypact.spring;

import java.sql.Connection;
import org.springframework.transaction.PlatformTransactionManager;

/** Keeps the entities of one run of a handler from overwriting concurrent changes. */
interface EntityChecks {
  EntityChecks NONE = new EntityChecks() {};

  /** Starts to watch the session of this thread's transaction, if it has one. */
  static EntityChecks of(PlatformTransactionManager manager, Connection connection) {
    return SpringCallerState.HAS_HIBERNATE ? StaleEntities.watch(manager, connection) : NONE;
  }

  /** Is called when an outermost transactional method begins. */
  default void beforeMethod() {}

  /** Is called when such a method has ended. */
  default void afterMethod() {}

  /** Throws {@link trypact.internal.Reruns.StaleRun} if the run must be repeated. */
  default void requireFresh() {}
}
