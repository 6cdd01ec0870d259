package trypact;

import java.util.Map;
import java.util.function.IntConsumer;

/** A call to a service that joins. The transaction cannot commit until the call has a status. */
public final class OutgoingCall {
  private final Map<String, String> headers;
  private final IntConsumer onStatus;

  OutgoingCall(Map<String, String> headers, IntConsumer onStatus) {
    this.headers = Map.copyOf(headers);
    this.onStatus = onStatus;
  }

  /** Returns the headers to send. With the same headers, a repeated call adds no other branches. */
  public Map<String, String> headers() {
    return headers;
  }

  /** Records the HTTP status. After 408 and 5xx the call may have run, so it prevents a commit. */
  public void setStatus(int status) {
    onStatus.accept(status);
  }
}
