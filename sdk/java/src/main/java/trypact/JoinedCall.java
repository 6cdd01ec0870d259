package trypact;

import static java.lang.System.Logger.Level.WARNING;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Objects;
import java.util.function.UnaryOperator;

/** The transaction of an incoming call, in the service that has joined it. */
final class JoinedCall extends ActiveTransaction {
  private final String id;

  private JoinedCall(Client client, UnaryOperator<String> headers) {
    super(client, headers.apply(XID), headers.apply(CALL) + "/");
    id = headers.apply(CALL);
    secret = Objects.requireNonNullElse(headers.apply(SECRET), "");
    traceParent = headers.apply(TRACE_PARENT);
  }

  /** Returns the call of a request, or null if the request carries no transaction. */
  static JoinedCall of(Client client, UnaryOperator<String> headers) {
    String xid = headers.apply(XID);
    if (xid == null) {
      return null;
    }
    if (Objects.toString(headers.apply(CALL), "").isEmpty()) {
      throw new TrypactException(
          xid, "INVALID_ARGUMENT", "the request has " + XID + " without " + CALL + "; send both");
    }
    return new JoinedCall(client, headers);
  }

  /** Reports the branches of this call, which a commit does not cover before. Otherwise fails. */
  void complete() {
    end();
    try {
      if (!isEmpty()) {
        send(client, completedWork());
      }
    } catch (TrypactException error) {
      fail(error.getMessage());
      throw error;
    }
  }

  /** Cancels the transaction if this call has added to it, even if the caller ignores the error. */
  void fail(String reason) {
    fail(reason, false);
  }

  /**
   * A caller that sees an error status cannot commit the branches of further services, so a request
   * that has only read from them need not cancel.
   */
  void fail(String reason, boolean hasErrorStatus) {
    end();
    try {
      if (hasOpenWork() || (hasSuccessfulCalls() && !hasErrorStatus)) {
        String failure = Client.shorten("in call " + id + ": " + reason);
        send(client.brief(), Json.MAPPER.createObjectNode().put("failure", failure));
      }
    } catch (TrypactException | OutcomeUnknown error) {
      Participant.LOG.log(WARNING, xid() + " could not be rolled back: " + error.getMessage());
    }
  }

  static IllegalStateException insideLocalTransaction() {
    return new IllegalStateException(
        "a joined service adds a branch or calls a service inside a transaction of Spring, whose"
            + " rows no Cancel undoes, and whose connection a Try may need; remove @Transactional"
            + " from this method, and write the rows in the handlers of a branch");
  }

  private void send(Client sender, ObjectNode body) {
    String path = "/calls/" + Client.escape(id) + "/end";
    sender.repeat("POST", xid(), path, body.put("secret", secret), "ended");
  }

  @Override
  void start() {}

  @Override
  void prepareTry(ObjectNode body) {
    if (Client.isInsideLocalTransaction()) {
      throw insideLocalTransaction();
    }
    body.put("call_id", id).put("secret", secret);
  }

  @Override
  void addDelivery(ObjectNode delivery) {
    throw new IllegalArgumentException(
        "a service that has joined cannot add a message or notice; add it in the initiator");
  }
}
