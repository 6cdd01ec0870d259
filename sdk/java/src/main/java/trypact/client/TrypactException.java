package trypact.client;

/**
 * A definite answer to a request: {@link TransactionCancelled} or {@link RequestRefused}. {@link
 * OutcomeUnknown} is not a subclass, because its transaction may be confirmed.
 */
public abstract sealed class TrypactException extends RuntimeException
    permits RequestRefused, TransactionCancelled {
  private final String xid;
  private final String code;

  TrypactException(String xid, String code, String detail) {
    super(code + (xid.isEmpty() ? "" : " (xid " + xid + ")") + ": " + detail);
    this.xid = xid;
    this.code = code;
  }

  /** Returns the transaction's id, or "" if the error concerns no particular transaction. */
  public String xid() {
    return xid;
  }

  /** Returns the stable error code, such as "BRANCH_REFUSED" or "XID_CONFLICT". */
  public String code() {
    return code;
  }
}
