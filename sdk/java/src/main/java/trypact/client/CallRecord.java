package trypact.client;

/** The state of all requests with one call id. The lock of their transaction guards it. */
final class CallRecord {
  final String id;
  private boolean isOptional = true;
  // The source of the last request or status.
  private OutgoingCall last;
  // Null while a request is in flight.
  private Integer status;

  CallRecord(String id) {
    this.id = id;
  }

  void beginRequest(OutgoingCall call) {
    isOptional &= call.isOptional();
    last = call;
    status = null;
  }

  /** Replaces the status, because only the last status counts. */
  void setStatus(OutgoingCall call, int status) {
    last = call;
    this.status = status;
  }

  boolean hasSucceeded() {
    return ambiguity() == null && status < 400;
  }

  /** Whether the block needs this call, and its response is a definite error. */
  boolean isFailure() {
    return !isOptional && ambiguity() == null && status >= 400;
  }

  /** Whether the block needs this call, and its service may or may not have done the work. */
  boolean isUnsettled() {
    return !isOptional && ambiguity() != null;
  }

  /** Returns the name for the coordinator's errors, such as "POST /pay (429)". */
  String name() {
    return isFailure() ? "%s (%s)".formatted(last.name, status) : last.name;
  }

  /** Returns why the result of the call is unknown, or null if it is known. */
  String ambiguity() {
    if (status == null) {
      return "the call " + last.name + " has no response";
    }
    if (status == OutgoingCall.NO_RESPONSE) {
      return "the call " + last.name + " has no complete response";
    }
    // A proxy may send these while the service still works on the request.
    if (status < 200 || status >= 500 || status == 408) {
      return "the call " + last.name + " has the status " + status;
    }
    if (last.isReplaced()) {
      return "the application has not received the response of the call " + last.name;
    }
    return null;
  }
}
