package trypact.internal;

/** Stores the client's scope for each thread, so that an integration can read it too. */
public interface CurrentScope {
  /**
   * Has no value on a thread without a scope. It cannot be a ScopedValue, because an application
   * opens and closes a transaction with separate calls.
   */
  ThreadLocal<CurrentScope> OF_THREAD = new ThreadLocal<>();

  /** Whether this thread has a transaction. The check does not count as a use of it. */
  static boolean threadHasTransaction() {
    CurrentScope scope = OF_THREAD.get();
    return scope != null && scope.hasTransaction();
  }

  boolean hasTransaction();
}
