package trypact.client;

import static java.lang.System.Logger.Level.DEBUG;
import static java.lang.System.Logger.Level.WARNING;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Objects;
import java.util.function.UnaryOperator;
import trypact.internal.CallerState;
import trypact.internal.Json;
import trypact.internal.Span;

/** The transaction of an incoming call, in the service that has joined it. */
final class JoinedCall extends ActiveTransaction {
  private static final System.Logger LOG = System.getLogger("trypact");

  private static final String INSIDE_LOCAL_TRANSACTION =
      "a joined service adds a branch or calls a service inside a Spring transaction, whose"
          + " rows no Cancel undoes, and whose connection a Try may need; remove @Transactional"
          + " from this method, and write the rows in the handlers of a branch";

  private final String id;
  // Empty if a proxy has dropped the header; the call then leaves no receipt.
  private final String callerRunId;
  private volatile boolean isUsed;
  private volatile boolean hasFailed;
  private volatile boolean isRefused;

  private JoinedCall(Client client, UnaryOperator<String> headers) {
    super(client, headers.apply(XID), headers.apply(CALL) + "/");
    id = headers.apply(CALL);
    callerRunId = Objects.requireNonNullElse(headers.apply(RUN), "");
    secret = Objects.requireNonNullElse(headers.apply(SECRET), "");
    traceParent = headers.apply(Span.TRACE_PARENT);
  }

  /** Returns the call of a request, or null if the request carries no transaction. */
  static JoinedCall of(Client client, UnaryOperator<String> headers) {
    String xid = headers.apply(XID);
    if (xid == null) {
      return null;
    }
    if (xid.isBlank() || Objects.toString(headers.apply(CALL), "").isBlank()) {
      throw new RequestRefused(
          "",
          "INVALID_ARGUMENT",
          "the header %s or %s is empty or missing; send both, or neither".formatted(XID, CALL));
    }
    return new JoinedCall(client, headers);
  }

  void startSpan() {
    span = client.observer.joinedCall(xid(), traceParent);
  }

  boolean isSameCall(JoinedCall other) {
    return xid().equals(other.xid()) && id.equals(other.id);
  }

  boolean isUsed() {
    return isUsed;
  }

  /**
   * Reports the branches of this call, even if it has none, because its caller cannot commit
   * without this evidence. If the coordinator rejects them, the call fails.
   */
  void complete() {
    end();
    if (hasFailed) {
      return;
    }
    try {
      send(client.coordinator, receipt());
      span.end("ok", null);
    } catch (TrypactException error) {
      fail(error.getMessage(), error);
      throw error;
    } catch (OutcomeUnknown unknown) {
      endFailedSpan(unknown);
      throw unknown;
    }
  }

  /**
   * Leaves the receipt of a route that has not used the transaction. An error has no effect,
   * because the headers may be forged, or meant for a service to which the route has forwarded
   * them.
   */
  void completeUnused() {
    end();
    try {
      send(client.coordinator.brief(), receipt());
    } catch (TrypactException | OutcomeUnknown error) {
      LOG.log(DEBUG, "a route has left no receipt: " + error.getMessage());
    }
    span.end("ok", null);
  }

  /** Ends a request whose response may come from a filter instead of its route. */
  void endWithoutReceipt() {
    end();
    span.end("skipped", null);
  }

  private ObjectNode receipt() {
    ObjectNode body = completedWork().put("run_id", runId);
    return callerRunId.isEmpty() ? body : body.put("caller_run_id", callerRunId);
  }

  /** Cancels the transaction if this call has added to it, even if the caller ignores the error. */
  void fail(Throwable error) {
    fail(error.toString(), error);
  }

  private void fail(String reason, Throwable error) {
    end();
    endFailedSpan(error);
    markFailed(reason, hasOpenWork() || hasSuccessfulCalls());
  }

  /**
   * A caller that sees an error status cannot commit the branches of further services, so a request
   * that has only read from them need not cancel.
   */
  void failWithErrorStatus(String reason) {
    end();
    markFailed(reason, hasOpenWork());
  }

  /** Cancels the transaction even if this run of the call has added nothing. */
  void cancel(String reason) {
    end();
    markFailed(reason, true);
  }

  private void markFailed(String reason, boolean mustCancel) {
    if (hasFailed) {
      return;
    }
    hasFailed = true;
    endFailedSpan(null);
    try {
      if (mustCancel) {
        String failure = CoordinatorHttp.shorten("in call " + id + ": " + reason);
        ObjectNode body = Json.MAPPER.createObjectNode().put("failure", failure);
        CoordinatorHttp.despiteInterrupt(() -> send(client.coordinator.brief(), body));
      }
    } catch (TrypactException | OutcomeUnknown error) {
      LOG.log(WARNING, xid() + " could not be rolled back: " + error.getMessage());
    }
  }

  private void endFailedSpan(Throwable error) {
    span.end(isRefused ? "refused" : "error", isRefused ? null : error);
  }

  private void send(CoordinatorHttp sender, ObjectNode body) {
    String path = "/calls/" + CoordinatorHttp.escape(id) + "/end";
    sender.sendWithRetries("POST", xid(), path, body.put("secret", secret), "ended");
  }

  @Override
  void markUsed() {
    isUsed = true;
  }

  @Override
  void checkCall(String name) {
    if (CallerState.CURRENT.isInLocalTransaction() && !CallerState.CURRENT.isReadOnly()) {
      throw reject(name + ": " + INSIDE_LOCAL_TRANSACTION);
    }
    super.checkCall(name);
  }

  @Override
  void ensureStarted() {}

  @Override
  void checkTry(Branch branch) {
    if (CallerState.CURRENT.isInLocalTransaction()) {
      throw new IllegalStateException(INSIDE_LOCAL_TRANSACTION);
    }
    super.checkTry(branch);
  }

  @Override
  JsonNode sendTry(String path, ObjectNode body) {
    body.put("call_id", id).put("secret", secret);
    try {
      return client.coordinator.sendWithRetries("PUT", xid(), path, body, "result");
    } catch (TransactionCancelled cancelled) {
      if (cancelled.code().equals("BRANCH_REFUSED")) {
        isRefused = true;
      }
      throw cancelled;
    }
  }

  @Override
  void addDelivery(ObjectNode delivery) {
    throw new IllegalArgumentException(
        "a service that has joined cannot add a message or notice; add it in the initiator");
  }
}
