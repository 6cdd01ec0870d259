package trypact.client;

import trypact.internal.Bound;
import trypact.internal.CurrentScope;
import trypact.internal.Span;

/**
 * The work of a thread. Each object is null if the thread has none.
 *
 * @param explicitId the id for its next call
 * @param isOptional whether its calls may fail
 * @param enclosingCall the call whose attempt it runs
 */
record ThreadScope(
    ActiveTransaction transaction,
    boolean isHandler,
    String traceParent,
    ExplicitId explicitId,
    boolean isOptional,
    OutgoingCall enclosingCall)
    implements CurrentScope {

  private static final ThreadScope NONE = new ThreadScope(null, false, null);

  ThreadScope(ActiveTransaction transaction, boolean isHandler, String traceParent) {
    this(transaction, isHandler, traceParent, null, false, null);
  }

  static ThreadScope get() {
    return OF_THREAD.get() instanceof ThreadScope scope ? scope : NONE;
  }

  @Override
  public boolean hasTransaction() {
    return transaction != null;
  }

  Bound bind() {
    ThreadScope previous = get();
    OF_THREAD.set(this);
    return previous == NONE ? OF_THREAD::remove : () -> OF_THREAD.set(previous);
  }

  /** Binds this scope together with a span. */
  Bound bind(Span span) {
    Bound traced = span.bind();
    Bound bound = bind();
    return () -> {
      bound.close();
      traced.close();
    };
  }

  ThreadScope with(ExplicitId id) {
    return new ThreadScope(transaction, isHandler, traceParent, id, isOptional, enclosingCall);
  }

  ThreadScope withOptional(boolean optional) {
    return new ThreadScope(
        transaction, isHandler, traceParent, explicitId, optional, enclosingCall);
  }

  ThreadScope inAttemptOf(OutgoingCall call) {
    return new ThreadScope(transaction, isHandler, traceParent, explicitId, isOptional, call);
  }

  /** Returns the scope for a transaction, which inherits no optional calls from another. */
  ThreadScope within(ActiveTransaction next) {
    if (transaction != null && transaction != next) {
      return new ThreadScope(next, false, next.traceParent).with(explicitId);
    }
    return new ThreadScope(next, false, next.traceParent, explicitId, isOptional, enclosingCall);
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
