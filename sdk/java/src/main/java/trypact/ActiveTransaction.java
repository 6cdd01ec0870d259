package trypact;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Collection;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.function.UnaryOperator;

/**
 * A transaction to which its initiator, or a service that has joined it, adds branches. It is
 * thread-safe. Its requests throw {@link TrypactException} or {@link OutcomeUnknown}.
 */
public abstract sealed class ActiveTransaction permits Transaction, JoinedCall {
  /** Code that runs in a transaction. */
  @FunctionalInterface
  public interface Block<R, E extends Exception> {
    R run(ActiveTransaction transaction) throws E;
  }

  static final String XID = "trypact-xid";
  static final String CALL = "trypact-call";
  static final String SECRET = "trypact-secret";
  static final String TRACE_PARENT = "traceparent";

  final Client client;
  final Set<String> branchIds = new LinkedHashSet<>();
  String secret = "";
  String traceParent = ThreadScope.get().traceParent();
  private final String xid;
  // The ids of a joined service begin with the id of its call, so they are unique in all services.
  private final String prefix;
  private final Set<String> failedIds = new LinkedHashSet<>();
  private final Set<String> callIds = new LinkedHashSet<>();
  private final Set<String> successfulCallIds = new LinkedHashSet<>();
  // Each Try ("id") or call ("id/") without a result -> the reason. They prevent the commit.
  private final Map<String, String> unsettled = new LinkedHashMap<>();
  private boolean hasEnded;

  ActiveTransaction(Client client, String xid, String prefix) {
    this.client = client;
    this.xid = xid;
    this.prefix = prefix;
  }

  public String xid() {
    return xid;
  }

  /** Adds a branch whose result is not needed, or a message or notice. */
  public void add(Branch branch) {
    add(branch, Object.class);
  }

  /**
   * Adds a branch, and returns the result of its Try. It can be added again only after an error.
   *
   * <p>A message or notice has no result, and only the initiator can add one. If it is delivered
   * after a Cancel, the coordinator stores it at once, so that a crash cannot lose it. The branches
   * in its "after" must then exist.
   */
  public <R> R add(Branch branch, Class<R> resultType) {
    ObjectNode body = branch.fields.deepCopy();
    if (branch.isDelivery()) {
      addDelivery(body);
      return null;
    }
    String id = prefix + body.path("id").asText(Branch.verbOf(body));
    body.remove("id");
    if (body.get("after") instanceof ArrayNode after) {
      for (int index = 0; index < after.size(); index++) {
        after.set(index, prefix + after.get(index).asText());
      }
    }
    synchronized (this) {
      requireOpen();
      // The coordinator would take an equal second branch for a repetition, and run only the first.
      if (!branchIds.add(id) && !failedIds.remove(id)) {
        throw new IllegalArgumentException(
            "the id " + id + " is in use; set another with(\"id\", ...)");
      }
      unsettled.put(id, "the Try of " + id + " has no result");
    }
    try {
      prepareTry(body);
      JsonNode answer = client.repeat("PUT", xid, "/branches/" + Client.escape(id), body, "result");
      R result = Json.result(answer.get("result"), resultType);
      synchronized (this) {
        unsettled.remove(id);
      }
      return result;
    } catch (RuntimeException error) {
      synchronized (this) {
        failedIds.add(id);
        unsettled.put(id, "the Try of " + id + " has failed: " + error.getMessage());
      }
      throw error;
    }
  }

  /** Makes this the current transaction while the block runs, for example on another thread. */
  public <R, E extends Exception> R within(Block<R, E> block) throws E {
    try (var bound = new ThreadScope(this, false, traceParent).bind()) {
      return block.run(this);
    }
  }

  /** Starts a call to a service that joins, for an HTTP client without an interceptor. */
  public OutgoingCall outgoing() {
    return outgoing(header -> null);
  }

  /** Starts a call for a request that has these headers so far. */
  synchronized OutgoingCall outgoing(UnaryOperator<String> request) {
    requireOpen();
    String id = callIdOf(request);
    callIds.add(id);
    unsettled.put(id + "/", "the call " + id + " has no response");
    start();
    var headers = new HashMap<>(Map.of(XID, xid, CALL, id));
    if (!secret.isEmpty()) {
      headers.put(SECRET, secretOf(id));
    }
    if (traceParent != null && request.apply(TRACE_PARENT) == null) {
      headers.put(TRACE_PARENT, traceParent);
    }
    return new OutgoingCall(headers, status -> setStatus(id, status));
  }

  /** Prevents the commit, because the caller has got a substitute for the response of a call. */
  synchronized void addFallback(String method) {
    String remedy = "; wrap a call that may be omitted in Transaction.outside";
    unsettled.put("fallback/", "a circuit breaker or its fallback has replaced " + method + remedy);
  }

  private String callIdOf(UnaryOperator<String> request) {
    String given = request.apply(CALL);
    if (given != null && request.apply(XID) == null) {
      return prefix + given;
    }
    // A retry of the HTTP client has our headers. Others were copied from an incoming request.
    boolean isRetry = xid.equals(request.apply(XID)) && callIds.contains(given);
    return isRetry ? given : freeId(prefix + "call", callIds);
  }

  /** Each part of the id derives a secret, so that a service can join only its own call. */
  private String secretOf(String callId) {
    String derived = secret;
    for (String part : callId.substring(prefix.length()).split("/")) {
      byte[] digest = Signatures.hmac(derived.getBytes(UTF_8)).doFinal(part.getBytes(UTF_8));
      derived = HexFormat.of().formatHex(digest, 0, 16);
    }
    return derived;
  }

  private synchronized void setStatus(String callId, int status) {
    // A proxy may send these while the service still works on the request.
    if (status < 200 || status >= 500 || status == 408) {
      unsettled.put(callId + "/", "the call " + callId + " has the status " + status);
      return;
    }
    unsettled.remove(callId + "/");
    if (status < 400) {
      successfulCallIds.add(callId);
    }
  }

  /** Accepts no more branches and calls. */
  synchronized void end() {
    hasEnded = true;
  }

  /** Whether the block has added a branch itself, or has a call without a result. */
  synchronized boolean hasOpenWork() {
    return !branchIds.isEmpty() || !unsettled.isEmpty();
  }

  synchronized boolean hasSuccessfulCalls() {
    return !successfulCallIds.isEmpty();
  }

  synchronized boolean isEmpty() {
    return branchIds.isEmpty() && callIds.isEmpty();
  }

  /** Returns the ids of all branches and successful calls, unless one of them has no result. */
  synchronized ObjectNode completedWork() {
    if (!unsettled.isEmpty()) {
      String reasons = String.join("; ", unsettled.values());
      throw new TrypactException(xid, "TRY_UNSETTLED", "this run cannot commit: " + reasons);
    }
    ObjectNode body = Json.MAPPER.createObjectNode().putPOJO("branches", branchIds);
    return successfulCallIds.isEmpty() ? body : body.putPOJO("calls", successfulCallIds);
  }

  void requireOpen() {
    if (hasEnded) {
      throw new IllegalStateException(
          "the block of " + xid + " has ended; use it inside the block");
    }
  }

  static String freeId(String wanted, Collection<String> used) {
    String id = wanted;
    for (int number = 2; used.contains(id); number++) {
      id = wanted + "-" + number;
    }
    return id;
  }

  /** Makes sure that the coordinator has the transaction. */
  abstract void start();

  abstract void prepareTry(ObjectNode body);

  abstract void addDelivery(ObjectNode delivery);
}
