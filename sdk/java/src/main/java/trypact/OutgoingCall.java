package trypact;

import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.function.BiConsumer;
import java.util.function.Consumer;
import java.util.function.UnaryOperator;

/**
 * Passes the {@link Transaction#current} transaction on through any client. It is thread-safe.
 *
 * <p>{@link #run} encloses a call with its retries, circuit breaker and fallback, and {@link
 * #attempt} encloses each request inside of them. The transaction cannot commit unless both end
 * alike, because a substitute for a response must not pass for the work of the service.
 */
public final class OutgoingCall {
  /** Code that makes a call, in any number of attempts. */
  @FunctionalInterface
  public interface Invocation<R, E extends Throwable> {
    R run(OutgoingCall call) throws E;
  }

  /** The status of a call whose response is missing or incomplete. */
  public static final int NO_RESPONSE = 0;

  private final ThreadScope scope;
  // Null outside of a transaction.
  private final ActiveTransaction transaction;
  private final Object request;
  // The values that attempts have returned.
  private final List<Object> values = new ArrayList<>();
  private int startedAttempts;
  private int failedAttempts;
  private boolean hasEnded;
  // Null until the headers are written.
  private volatile String id;
  private volatile boolean hasSucceeded;

  private OutgoingCall(ThreadScope scope, Object request) {
    this.scope = scope;
    this.transaction = scope.transaction();
    this.request = Objects.requireNonNull(request, "request");
  }

  /**
   * Makes a call. Outside of a transaction it checks and records nothing.
   *
   * <p>The invocation must return the same object as an {@link #attempt}, or throw after all of its
   * attempts have thrown. Any other ending prevents the commit.
   *
   * @throws IllegalStateException in a handler, after the end of the block, in a writing
   *     {@code @Transactional} method of a service that has joined, and while the thread holds a
   *     connection that a tcc or saga handler of this process needs
   */
  public static <R, E extends Throwable> R run(Invocation<R, E> invocation) throws E {
    return run(new Object(), invocation);
  }

  /**
   * Makes a call from an interceptor that runs again for each retry.
   *
   * @param request an object that the client creates for each call, and keeps for its retries. All
   *     invocations with this very object are one call.
   */
  public static <R, E extends Throwable> R run(Object request, Invocation<R, E> invocation)
      throws E {
    ThreadScope scope = ThreadScope.get();
    scope.rejectHandler();
    var call = new OutgoingCall(scope, request);
    if (!call.isInTransaction()) {
      return invocation.run(call);
    }
    call.transaction.markUsed();
    call.transaction.checkCall();
    R value;
    try {
      value = invocation.run(call);
    } catch (Throwable error) {
      call.endWithException();
      throw error;
    }
    call.endWithValue(value);
    return value;
  }

  public boolean isInTransaction() {
    return transaction != null;
  }

  /**
   * Runs the code that sends one request, in the call's transaction even on another thread. Each
   * attempt repeats the same call, which then needs a status again. If the code throws after a
   * successful status, the call has no response, because the application sees an error.
   */
  public <R, E extends Throwable> R attempt(Transaction.Code<R, E> code) throws E {
    if (!isInTransaction()) {
      return code.run();
    }
    beginAttempt();
    try (var bound = scope.bind()) {
      R value = code.run();
      synchronized (this) {
        values.add(value);
      }
      return value;
    } catch (Throwable error) {
      synchronized (this) {
        failedAttempts++;
      }
      if (hasSucceeded) {
        setStatus(NO_RESPONSE);
      }
      throw error;
    }
  }

  /**
   * Replaces the `trypact-*` headers of a request, and adds a missing `traceparent`. Outside of a
   * transaction it removes the former, because they may be copies from an incoming request.
   *
   * <p>The functions receive names in lower case, and must find a header in any case. `get` returns
   * null for a missing header.
   */
  public void writeHeaders(
      UnaryOperator<String> get, BiConsumer<String, String> set, Consumer<String> remove) {
    boolean choosesId =
        get.apply(ActiveTransaction.CALL) != null && get.apply(ActiveTransaction.XID) == null;
    if (isInTransaction() && choosesId) {
      throw transaction.reject(
          "the header trypact-call no longer sets the id of a call; remove it, and pass the id as"
              + " the argument of Transaction.withCallId");
    }
    ActiveTransaction.HEADERS.forEach(remove);
    if (isInTransaction()) {
      id = transaction.callIdOf(request, scope.explicitId());
      transaction.beginRequest(id);
      transaction.headersOf(id).forEach(set);
    }
    if (scope.traceParent() != null && get.apply(ActiveTransaction.TRACE_PARENT) == null) {
      set.accept(ActiveTransaction.TRACE_PARENT, scope.traceParent());
    }
  }

  /**
   * Records the HTTP status of a response, on any thread and even after {@link #run} has returned a
   * future. Without a status, and after 408 or 5xx, the call may have run, so it prevents a commit.
   *
   * <p>The last status counts. If the body fails after the status, pass {@link #NO_RESPONSE}.
   *
   * <p>For another protocol, pass 200 for a success, and 409 for an error that the service itself
   * has returned. Record nothing after a timeout or a lost connection.
   */
  public void setStatus(int status) {
    if (!isInTransaction()) {
      return;
    }
    if (id == null) {
      throw transaction.reject("a call has a status but no headers; call writeHeaders first");
    }
    hasSucceeded = status >= 200 && status < 400;
    transaction.setStatus(id, status);
  }

  private synchronized void beginAttempt() {
    // A retry that outlives a time limit could succeed, although the application has seen an error.
    if (hasEnded) {
      throw new IllegalStateException("the call has ended; make attempts inside OutgoingCall.run");
    }
    transaction.checkCall();
    if (id != null) {
      transaction.beginRequest(id);
    }
    startedAttempts++;
  }

  private synchronized void endWithValue(Object value) {
    end(values.stream().anyMatch(returned -> returned == value));
  }

  /** Accepts any exception after failed attempts, because circuit breakers wrap exceptions. */
  private synchronized void endWithException() {
    end(startedAttempts > 0 && failedAttempts == startedAttempts);
  }

  private void end(boolean agreesWithAttempts) {
    hasEnded = true;
    if (!agreesWithAttempts) {
      transaction.preventCommit(
          "a circuit breaker, a time limit or a fallback has replaced the response of a call, or"
              + " OutgoingCall.run has not returned the value of its attempt; wrap a call that may"
              + " be omitted in Transaction.outside");
    }
  }
}
