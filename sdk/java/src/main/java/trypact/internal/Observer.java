package trypact.internal;

import java.util.List;

/** Starts spans. It keeps Micrometer, which is optional, out of the library's other classes. */
public interface Observer {
  /** The fields of a coordinator's call that its span reports. */
  record ObservedCall(
      String xid, String branchId, String action, String operation, String traceParent) {}

  Observer NONE = new Observer() {};

  default Span transaction(String name, String xid) {
    return Span.NONE;
  }

  default Span joinedCall(String xid, String traceParent) {
    return Span.NONE;
  }

  default Span handler(ObservedCall call) {
    return Span.NONE;
  }

  default Span batch(List<ObservedCall> calls) {
    return Span.NONE;
  }
}
