package trypact.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.HashMap;
import java.util.HashSet;
import java.util.HexFormat;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import trypact.internal.Hmac;
import trypact.internal.Json;
import trypact.internal.ParticipantPools;
import trypact.internal.Span;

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
  static final String RUN = "trypact-run";
  static final List<String> HEADERS = List.of(XID, CALL, SECRET, RUN);

  private static final SecureRandom RANDOM = new SecureRandom();

  final Client client;
  // A called service passes this on to the coordinator, as evidence that it has joined in this run.
  final String runId = HexFormat.of().toHexDigits(RANDOM.nextLong());
  final Set<String> branchIds = new LinkedHashSet<>();
  String secret = "";
  String traceParent = ThreadScope.get().traceParent();
  volatile Span span = Span.NONE;
  // The xid changes only before the first request, when the transaction's key selects an attempt.
  volatile String xid;
  // The ids of a joined service begin with the id of its call, so they are unique in all services.
  private final String prefix;
  private final Set<String> failedIds = new LinkedHashSet<>();
  private final Map<String, CallRecord> calls = new LinkedHashMap<>();
  private final Set<String> numberedCallIds = new HashSet<>();
  private final Map<Object, CallRecord> callsByRequest = new IdentityHashMap<>();
  // The id of each Try without a result -> the reason. They prevent the commit.
  private final Map<String, String> unsettled = new LinkedHashMap<>();
  // The reasons against a commit that no retry removes.
  private final Set<String> violations = new LinkedHashSet<>();
  private final Set<String> requiredParticipants = new LinkedHashSet<>();
  private boolean isDeclared;
  private boolean hasEnded;

  ActiveTransaction(Client client, String xid, String prefix) {
    this.client = client;
    this.xid = xid;
    this.prefix = prefix;
  }

  /** Returns the transaction's id. */
  public String xid() {
    return xid;
  }

  /**
   * Adds participants or actions to those that the block {@linkplain Transaction#requires
   * requires}. In a service that has joined, only the branches of its own call and of further calls
   * count.
   *
   * @throws IllegalStateException after the end of the block
   */
  public synchronized void require(String... names) {
    requireOpen();
    requiredParticipants.addAll(List.of(names));
    isDeclared = true;
  }

  /** Adds a branch whose result is not needed, or a message or notice. */
  public void add(Branch branch) {
    add(branch, Void.class);
  }

  /**
   * Adds a branch, and returns the result of its Try. It can be added again only after an error.
   *
   * <p>A message or notice has no result, and only the initiator can add one. If it is delivered
   * after a Cancel, the coordinator stores it at once, so that a crash cannot lose it. The branches
   * that it names in {@link Branch#after} must then exist.
   *
   * @throws TransactionCancelled if the Try is refused or given up, or the transaction is already
   *     cancelled
   * @throws RequestRefused if this request is rejected
   * @throws OutcomeUnknown if the Try may have run
   */
  public <R> R add(Branch branch, Class<R> resultType) {
    branch.rejectFollows();
    ObjectNode body = branch.encode(client.payloads);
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
      // The coordinator would take an equal second branch for a duplicate, and run only the first.
      if (!branchIds.add(id) && !failedIds.remove(id)) {
        throw new IllegalArgumentException(
            "the id " + id + " is in use; set another with Branch.id");
      }
      unsettled.put(id, "the Try of " + id + " has no result");
    }
    try {
      checkTry(branch);
      JsonNode json = sendTry("/branches/" + CoordinatorHttp.escape(id), body).get("result");
      R result = resultType == Void.class ? null : client.payloads.result(json, resultType);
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

  /** Adds a branch of a typed action, as {@link #add(Branch, Class)} does. */
  public <P, R> R add(Step<P, R> action, P payload) {
    return add(action.with(payload), action.resultType());
  }

  /** Makes this the current transaction while the block runs, for example on another thread. */
  public <R, E extends Exception> R within(Block<R, E> block) throws E {
    try (var _ = ThreadScope.get().within(this).bind(span)) {
      return block.run(this);
    }
  }

  /** Records that the application's code has used this transaction. */
  void markUsed() {}

  /** Throws if this thread must not wait for the Try of a branch. */
  void checkTry(Branch branch) {
    requireMayWait(branch);
  }

  /** Throws if this thread must not call a service with this transaction. */
  synchronized void checkCall(String name) {
    requireOpen();
    requireMayWait();
  }

  /**
   * Throws if this thread holds a connection that a branch may need; see {@link ParticipantPools}.
   */
  void requireMayWait(Branch... starting) {
    var actions = Arrays.stream(starting).filter(each -> !each.isDelivery()).map(Branch::action);
    String reason = ParticipantPools.reasonAgainstWaiting(actions.toList());
    if (reason != null) {
      throw reject(reason);
    }
  }

  /**
   * Records that a request has no status yet, and returns the id of its call: that of its earlier
   * attempts, or else the explicit id, or else the next number.
   */
  synchronized String beginRequest(OutgoingCall call, Object request, ExplicitId explicit) {
    requireOpen();
    CallRecord record = callsByRequest.get(request);
    if (record == null) {
      String id = explicit == null ? takeNumberedId() : takeExplicitId(explicit, call.name);
      record = calls.computeIfAbsent(id, CallRecord::new);
      callsByRequest.put(request, record);
    }
    record.beginRequest(call);
    return record.id;
  }

  private String takeNumberedId() {
    String id = Branch.freeId(prefix + "call", calls.keySet());
    numberedCallIds.add(id);
    return id;
  }

  private String takeExplicitId(ExplicitId explicit, String name) {
    // Sharing the id could merge two debits, and a new id could turn a retry into a second debit.
    if (!explicit.take()) {
      throw reject(
          "the block of withCallId(\"%s\") makes a second call, %s;".formatted(explicit.value, name)
              + " put a retry loop around the block, and give another call its own block, or wrap"
              + " it in Transaction.outside");
    }
    String id = prefix + explicit.value;
    if (numberedCallIds.contains(id)) {
      throw reject(
          "the call id %s of %s is in use".formatted(explicit.value, name)
              + " by an earlier call without an explicit id; choose another id");
    }
    return id;
  }

  synchronized Map<String, String> headersOf(String callId) {
    ensureStarted();
    var headers = new HashMap<>(Map.of(XID, xid, CALL, callId, RUN, runId));
    if (!secret.isEmpty()) {
      headers.put(SECRET, secretOf(callId));
    }
    return headers;
  }

  synchronized void preventCommit(String reason) {
    violations.add(reason);
  }

  /** Returns the error for a wrong call, and prevents the commit even if a fallback hides it. */
  IllegalStateException reject(String reason) {
    preventCommit(reason);
    return new IllegalStateException(reason);
  }

  /** Each part of the id derives a secret, so that a service can join only its own call. */
  private String secretOf(String callId) {
    String derived = secret;
    for (String part : callId.substring(prefix.length()).split("/")) {
      byte[] digest = Hmac.sha256(derived.getBytes(UTF_8)).doFinal(part.getBytes(UTF_8));
      derived = HexFormat.of().formatHex(digest, 0, 16);
    }
    return derived;
  }

  synchronized void setStatus(OutgoingCall call, String callId, int status) {
    calls.get(callId).setStatus(call, status);
  }

  synchronized boolean isDeclared() {
    return isDeclared;
  }

  /** Accepts no more branches and calls. */
  synchronized void end() {
    hasEnded = true;
  }

  /** Whether the block has added a branch itself, or has a call that prevents the commit. */
  synchronized boolean hasOpenWork() {
    return !branchIds.isEmpty() || !reasonsAgainstCommit().isEmpty();
  }

  synchronized boolean hasSuccessfulCalls() {
    return calls.values().stream().anyMatch(CallRecord::hasSucceeded);
  }

  synchronized boolean isEmpty() {
    return branchIds.isEmpty() && calls.isEmpty();
  }

  /**
   * Returns the branches, calls and required participants, unless a Try or call has no result. The
   * coordinator judges the failed calls, because their cause may be a Cancel, whose reason it has.
   */
  synchronized ObjectNode completedWork() {
    List<String> reasons = reasonsAgainstCommit();
    if (!reasons.isEmpty()) {
      throw new RequestRefused(
          xid, "TRY_UNSETTLED", "this run cannot commit: " + String.join("; ", reasons));
    }
    ObjectNode body = Json.MAPPER.createObjectNode().putPOJO("branches", branchIds);
    requiredParticipants.forEach(participant -> body.withArray("requires").add(participant));
    for (CallRecord call : calls.values()) {
      if (call.hasSucceeded() || call.isFailure()) {
        body.withArray(call.isFailure() ? "failed_calls" : "calls").add(call.id);
        body.withObject("/call_names").put(call.id, CoordinatorHttp.shorten(call.name()));
        body.put("run_id", runId);
      }
    }
    return body;
  }

  private List<String> reasonsAgainstCommit() {
    var reasons = new ArrayList<>(violations);
    reasons.addAll(unsettled.values());
    calls.values().stream()
        .filter(CallRecord::isUnsettled)
        .map(CallRecord::ambiguity)
        .forEach(reasons::add);
    return reasons;
  }

  void requireOpen() {
    if (hasEnded) {
      throw new IllegalStateException(
          "the block of " + xid + " has ended; use it inside the block");
    }
  }

  /** Makes sure that the coordinator has the transaction. */
  abstract void ensureStarted();

  abstract JsonNode sendTry(String path, ObjectNode body);

  abstract void addDelivery(ObjectNode delivery);
}
