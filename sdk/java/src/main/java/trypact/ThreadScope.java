package trypact;

import java.util.Map;
import java.util.function.UnaryOperator;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/** The work of a thread. The transaction and the W3C traceparent are null if it has none. */
record ThreadScope(ActiveTransaction transaction, boolean isHandler, String traceParent) {
  /** Restores the previous scope. */
  interface Bound extends AutoCloseable {
    @Override
    void close();
  }

  private static final ThreadScope NONE = new ThreadScope(null, false, null);
  private static final ThreadLocal<ThreadScope> CURRENT = ThreadLocal.withInitial(() -> NONE);

  static ThreadScope get() {
    return CURRENT.get();
  }

  Bound bind() {
    ThreadScope previous = get();
    CURRENT.set(this);
    return previous == NONE ? CURRENT::remove : () -> CURRENT.set(previous);
  }

  /** Returns the call for a request with these headers; outside of a transaction it adds none. */
  OutgoingCall outgoing(UnaryOperator<String> request) {
    checkCall();
    return transaction == null
        ? new OutgoingCall(Map.of(), status -> {})
        : transaction.outgoing(request);
  }

  /** Throws if this thread must not call a service with its transaction. */
  void checkCall() {
    rejectHandler();
    if (transaction instanceof JoinedCall
        && Client.isInsideLocalTransaction()
        && !TransactionSynchronizationManager.isCurrentTransactionReadOnly()) {
      throw JoinedCall.insideLocalTransaction();
    }
  }

  void rejectHandler() {
    if (isHandler) {
      throw new IllegalStateException(
          "a handler cannot add branches or propagate its transaction, because it holds the locks"
              + " of a local transaction; do that in the service method that joins, or in the"
              + " initiator. Wrap a call that needs no transaction in"
              + " Transaction.outside");
    }
  }
}
