package trypact;

/** The coordinator has rejected a request. The subclasses report other outcomes. */
public class TrypactException extends RuntimeException {
  private final String xid;
  private final String code;

  TrypactException(String xid, String code, String detail, Throwable cause) {
    super(code + " (xid " + xid + "): " + detail, cause);
    this.xid = xid;
    this.code = code;
  }

  public String xid() {
    return xid;
  }

  /** Returns the stable error code, such as "BRANCH_REFUSED" or "XID_CONFLICT". */
  public String code() {
    return code;
  }

  /** The transaction is cancelled. This is final. */
  public static final class Cancelled extends TrypactException {
    private final String reason;

    Cancelled(String xid, String code, String detail, String reason) {
      super(xid, code, detail, null);
      this.reason = reason;
    }

    /** Returns the reason of the refusal or the cancellation, such as "INSUFFICIENT_FUNDS". */
    public String reason() {
      return reason;
    }
  }

  /** The transaction may be confirmed, cancelled, open or not started. */
  public static final class OutcomeUnknown extends TrypactException {
    OutcomeUnknown(String xid, Throwable cause) {
      super(xid, "OUTCOME_UNKNOWN", "repeat the request with this xid; last: " + cause, cause);
    }
  }
}
