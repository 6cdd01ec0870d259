package trypact.client;

/**
 * The coordinator or the client has rejected a request, so that request has started or confirmed
 * nothing. An earlier request with the same xid may still have confirmed the transaction.
 *
 * <p>If a Try or the commit of {@link Transaction#run} is rejected, the block's earlier Tries are
 * rolled back.
 */
public final class RequestRefused extends TrypactException {
  // Whether Client.cancel has thrown this exception.
  boolean rejectsCancel;

  RequestRefused(String xid, String code, String detail) {
    super(xid, code, detail);
  }
}
