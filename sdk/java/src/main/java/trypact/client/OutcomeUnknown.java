package trypact.client;

/**
 * The transaction may be confirmed, cancelled, open or not started. This is not a {@link
 * TrypactException}, so that code which catches those as failures does not take it for one.
 *
 * <p>A transaction that is decided but stuck causes this exception without waiting for the request
 * timeout.
 */
public final class OutcomeUnknown extends RuntimeException {
  private final String xid;

  OutcomeUnknown(String xid, String url, Throwable cause) {
    super(
        "the outcome of %s is unknown (the coordinator at %s: %s); retry the request with this xid"
            .formatted(xid, url, cause),
        cause);
    this.xid = xid;
  }

  /** Returns the xid with which to retry the request, or to call {@link Client#get}. */
  public String xid() {
    return xid;
  }
}
