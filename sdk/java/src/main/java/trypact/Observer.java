package trypact;

/** Starts spans. It keeps Micrometer, which is optional, out of the library's other classes. */
interface Observer {
  Observer NONE = new Observer() {};

  default Span transaction(String name, String xid) {
    return Span.NONE;
  }

  default Span joinedCall(String xid, String traceParent) {
    return Span.NONE;
  }

  default Span handler(CallRequest call) {
    return Span.NONE;
  }

  default Span batch(BatchRequest batch) {
    return Span.NONE;
  }
}
