package trypact;

/**
 * A final response of the coordinator. Only {@link Cancelled} means that the transaction is
 * cancelled. Any other rejects this request, but not earlier ones with the same xid.
 */
public class TrypactException extends RuntimeException {
  private final String xid;
  private final String code;

  TrypactException(String xid, String code, String detail) {
    super(code + (xid.isEmpty() ? "" : " (xid " + xid + ")") + ": " + detail);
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
      super(xid, code, detail);
      this.reason = reason;
    }

    /** Returns the reason of the refusal or the cancellation, such as "INSUFFICIENT_FUNDS". */
    public String reason() {
      return reason;
    }
  }
}
