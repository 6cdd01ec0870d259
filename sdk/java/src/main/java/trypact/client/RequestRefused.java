package trypact.client;

/**
 * The coordinator or the client has rejected a request, so that request has started or confirmed
 * nothing. An earlier request with the same xid may still have confirmed the transaction.
 */
public final class RequestRefused extends TrypactException {
  RequestRefused(String xid, String code, String detail) {
    super(xid, code, detail);
  }
}
