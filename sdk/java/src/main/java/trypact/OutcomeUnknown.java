package trypact;

/**
 * The transaction may be confirmed, cancelled, open or not started. This is not a {@link
 * TrypactException}, so that code which catches those as failures does not take it for one.
 */
public final class OutcomeUnknown extends RuntimeException {
  private final String xid;

  OutcomeUnknown(String xid, Throwable cause) {
    super("the outcome of " + xid + " is unknown; repeat the request with this xid", cause);
    this.xid = xid;
  }

  public String xid() {
    return xid;
  }
}
