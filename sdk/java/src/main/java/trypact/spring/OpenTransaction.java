package trypact.spring;

import java.util.List;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.NoTransactionException;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.interceptor.TransactionAspectSupport;
import org.springframework.transaction.interceptor.TransactionAttribute;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Finds the application's open transaction, whose rollback would undo its rows but not a decision.
 *
 * <p>Spring's flag for an active transaction is no proof, because it is also set in after-commit
 * callbacks, and in a {@code @Transactional} test, whose transaction does not exist in production.
 * The proof is a running {@code @Transactional} method, or a marker. {@link TransactionGuard} adds
 * a marker for a {@code TransactionTemplate} or other code that calls the manager itself, and for
 * each commit, whose before-commit listeners run after the method has returned.
 *
 * <p>Markers are synchronizations, so Spring suspends and discards them with their transaction.
 */
final class OpenTransaction {
  /** The transaction is open until the status is completed, unless it is exempt. */
  private static final class Marker implements TransactionSynchronization, PriorityOrdered {
    private final TransactionStatus status;
    // Whether the transaction has committed, or belongs to the fence.
    private boolean isExempt;

    Marker(TransactionStatus status, boolean isExempt) {
      this.status = status;
      this.isExempt = isExempt;
    }

    @Override
    public void afterCommit() {
      isExempt = true;
    }

    /** Precedes the application's callbacks. */
    @Override
    public int getOrder() {
      return PriorityOrdered.HIGHEST_PRECEDENCE;
    }
  }

  private OpenTransaction() {}

  /** Whether this thread has a transaction that may write, and can still be rolled back. */
  static boolean exists() {
    if (!mayExist()) {
      return false;
    }
    List<Marker> markers =
        TransactionSynchronizationManager.getSynchronizations().stream()
            .filter(OpenTransaction::isMarker)
            .map(Marker.class::cast)
            .toList();
    if (markers.stream().anyMatch(marker -> marker.isExempt)) {
      return false;
    }
    return markers.stream().anyMatch(marker -> !marker.status.isCompleted())
        || isInTransactionalMethod();
  }

  /** Exempts the fence's transaction, whose call is retried after a rollback. */
  static void exempt(TransactionStatus status) {
    mark(status, true);
  }

  static boolean isMarker(TransactionSynchronization synchronization) {
    return synchronization instanceof Marker;
  }

  /** Receives each call of a guarded transaction manager outside of handlers. */
  static Object intercept(MethodInvocation call) throws Throwable {
    String method = call.getMethod().getName();
    Object[] arguments = call.getArguments();
    if (method.equals("commit")
        && arguments[0] instanceof TransactionStatus status
        && status.isNewTransaction()) {
      mark(status, false);
    }
    Object result = call.proceed();
    // An attribute comes from an annotation, which may be that of a test.
    if (method.equals("getTransaction")
        && result instanceof TransactionStatus status
        && !(arguments[0] instanceof TransactionAttribute)) {
      mark(status, false);
    }
    return result;
  }

  private static void mark(TransactionStatus status, boolean isExempt) {
    if (mayExist()) {
      TransactionSynchronizationManager.registerSynchronization(new Marker(status, isExempt));
    }
  }

  /** Spring ends the synchronization before it calls the listeners of a completed transaction. */
  private static boolean mayExist() {
    return TransactionSynchronizationManager.isActualTransactionActive()
        && TransactionSynchronizationManager.isSynchronizationActive()
        && !TransactionSynchronizationManager.isCurrentTransactionReadOnly();
  }

  private static boolean isInTransactionalMethod() {
    try {
      TransactionAspectSupport.currentTransactionStatus();
      return true;
    } catch (NoTransactionException none) {
      return false;
    }
  }
}
