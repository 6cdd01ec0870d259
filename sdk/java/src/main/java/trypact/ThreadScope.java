package trypact;

/**
 * The work of a thread. The transaction, the W3C traceparent and the id for its next call are null
 * if it has none.
 */
record ThreadScope(
    ActiveTransaction transaction, boolean isHandler, String traceParent, ExplicitId explicitId) {
  /** Restores the previous scope. */
  interface Bound extends AutoCloseable {
    @Override
    void close();
  }

  private static final ThreadScope NONE = new ThreadScope(null, false, null);
  private static final ThreadLocal<ThreadScope> CURRENT = ThreadLocal.withInitial(() -> NONE);

  ThreadScope(ActiveTransaction transaction, boolean isHandler, String traceParent) {
    this(transaction, isHandler, traceParent, null);
  }

  static ThreadScope get() {
    return CURRENT.get();
  }

  Bound bind() {
    ThreadScope previous = get();
    CURRENT.set(this);
    return previous == NONE ? CURRENT::remove : () -> CURRENT.set(previous);
  }

  ThreadScope with(ExplicitId id) {
    return new ThreadScope(transaction, isHandler, traceParent, id);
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
