package trypact.internal;

/** One observation for the application's traces and metrics. None of its methods throws. */
public interface Span {
  String TRACE_PARENT = "traceparent";
  Span NONE = new Span() {};

  /** Returns the W3C traceparent of a transaction's span, or null without a tracer. */
  default String traceParent() {
    return null;
  }

  /** Makes this the current span of the thread, so that log lines have its trace id. */
  default Bound bind() {
    return () -> {};
  }

  /**
   * Ends the span, unless it has ended already.
   *
   * @param error marks the span as failed; null for a success or a refusal
   */
  default void end(String outcome, Throwable error) {}
}
