package trypact.client;

import java.util.function.UnaryOperator;
import trypact.internal.Span;

/**
 * Receives the caller's transaction in a filter of any server, as {@link OutgoingCall} sends it.
 *
 * <p>The filter runs the request inside {@link #bind}, and then calls exactly one of the methods
 * that end the call, before the caller can see the response. All of them do nothing if the request
 * carries no transaction.
 *
 * <p>A successful request leaves the receipt that its caller needs if its code has used the
 * transaction, or after {@link #markRouteReturned}. A response alone is no evidence, because a
 * login page can respond in place of the route.
 */
public final class IncomingCall {
  /** Restores the previous state of the thread. */
  public interface Binding extends AutoCloseable {
    @Override
    void close();
  }

  // Null if the request carries no transaction.
  private final JoinedCall joined;
  private final String traceParent;
  private volatile boolean hasRouteReturned;

  private IncomingCall(JoinedCall joined, String traceParent) {
    this.joined = joined;
    this.traceParent = traceParent;
  }

  /**
   * Reads the {@code trypact-*} headers and the {@code traceparent} of a request. Nothing is sent
   * yet.
   *
   * @param headers returns the value of a header, or null
   * @throws RequestRefused INVALID_ARGUMENT if the request has only some of the headers
   */
  public static IncomingCall of(Client client, UnaryOperator<String> headers) {
    String traceParent = headers.apply(Span.TRACE_PARENT);
    JoinedCall joined = JoinedCall.of(client, headers);
    if (joined != null) {
      joined.startSpan();
    }
    return new IncomingCall(joined, traceParent);
  }

  public boolean isInTransaction() {
    return joined != null;
  }

  /** Makes the transaction the {@link Transaction#current} one of this thread, or else none. */
  public Binding bind() {
    Span span = joined == null ? Span.NONE : joined.span;
    return new ThreadScope(joined, false, traceParent).bind(span)::close;
  }

  /** Records that the request has reached its route, and that the route has returned normally. */
  public void markRouteReturned() {
    hasRouteReturned = true;
  }

  /**
   * Ends a request that has succeeded. It throws only if the request has used the transaction.
   *
   * @throws TrypactException if the call cannot succeed; respond with an error then
   * @throws OutcomeUnknown if the coordinator has not answered; respond with an error then too
   */
  public void endWithSuccess() {
    if (joined == null) {
      return;
    }
    if (joined.isUsed()) {
      joined.complete();
    } else if (hasRouteReturned) {
      joined.completeUnused();
    } else {
      joined.endWithoutReceipt();
    }
  }

  /**
   * Ends a request whose response is an error. That cancels the transaction if the request has
   * added a branch in this service.
   */
  public void endWithErrorResponse(String reason) {
    if (joined != null) {
      joined.failWithErrorStatus(reason);
    }
  }

  /**
   * Ends a request whose exception leaves the filter, so that its response is not known. That also
   * cancels the transaction if the request has called a further service.
   */
  public void endWithException(Throwable error) {
    if (joined != null) {
      joined.fail(error);
    }
  }

  /** Ends a request that has failed although its response is a success. That always cancels. */
  public void endWithHiddenFailure(String reason) {
    if (joined != null) {
      joined.cancel(reason);
    }
  }
}
