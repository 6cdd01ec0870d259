package trypact;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.stream.Collectors.joining;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.IntStream;
import trypact.Actions.Route;
import trypact.internal.Interruptions;
import trypact.internal.Routines;

/**
 * The local transaction of a batch. It commits only successes and refused Tries, and throws after
 * anything else, so that the rules for the other outcomes exist only for single calls.
 */
final class BatchRun<P> {
  /** Rolls back a transaction that has no call for the handler. */
  @SuppressWarnings("serial")
  private static final class NothingClaimed extends RuntimeException {}

  private static final String OK = "{\"ok\": null}";

  private final BatchRequest batch;
  private final Route<P> route;
  private final Fence fence;
  private final Payloads payloads;
  private final Envelope envelope;
  private final long deadlineNs;

  BatchRun(BatchRequest batch, Route<P> route, Fence fence, Payloads payloads) {
    this.batch = batch;
    this.route = route;
    this.fence = fence;
    this.payloads = payloads;
    this.envelope = envelopeOf(batch.first());
    this.deadlineNs = System.nanoTime() + MILLISECONDS.toNanos(batch.timeoutMs());
  }

  /** Returns the answers of the calls that have committed. */
  Map<CallRequest, String> answers() throws Exception {
    fence.checkRollback(envelope);
    try {
      Map<CallRequest, String> answers = fence.transactWithCallbacks(envelope, this::fenced);
      return fence.isBuiltIn ? answers : fence.transact(envelope, db -> stored(db, answers));
    } catch (NothingClaimed nothing) {
      return Map.of();
    }
  }

  /** Omits the branch, because Transactions must see only values that hold for all calls. */
  private Envelope envelopeOf(CallRequest request) {
    Envelope own = request.envelope();
    Map<String, String> metadata = fence.transactions.readsMetadata() ? own.metadata() : Map.of();
    return new Envelope(
        "", "", own.operation(), own.action(), own.database(), metadata, own.isCancellable());
  }

  private Map<CallRequest, String> fenced(Connection db, Callbacks callbacks) throws Exception {
    return TimeLimit.run(
        db,
        deadlineNs,
        () -> {
          var interruptions = new Interruptions(db);
          List<Call<P>> calls = claim(db, decode(Routines.withoutCommit(interruptions.watched())));
          calls.forEach(call -> call.callbacks = callbacks);
          try (var bound = new ThreadScope(null, true, null).bind()) {
            runHandler(db, calls);
            // This covers refusals too. After an unseen deadlock, `trypact_end_all` fails, and
            // MySQL's shortest lock timeout outlasts the time limit of the coordinator's batches.
            interruptions.checkSuccess();
            fence.transactions.flush();
          }
          return end(db, calls);
        });
  }

  /**
   * Throws if a refusal may follow from an error, such as a duplicate key. MySQL would keep the
   * earlier writes of the refused call, whereas PostgreSQL aborts the transaction.
   */
  private void runHandler(Connection db, List<Call<P>> calls) throws Exception {
    boolean isChecked = batch.first().is(Operation.TRY) && !Routines.isPostgres(db);
    long before = isChecked ? rollbacks(db) : 0;
    route.batch().runAll(calls);
    boolean hasRefusal = calls.stream().anyMatch(call -> call.refusal != null);
    if (isChecked && hasRefusal && rollbacks(db) != before) {
      throw new SQLException("the handler has refused a call, and a statement has failed");
    }
  }

  /** Returns a counter of a MySQL session, which grows when a failed statement is undone. */
  private static long rollbacks(Connection db) throws SQLException {
    try (var statement = db.createStatement();
        var row = statement.executeQuery("SHOW SESSION STATUS LIKE 'Handler_rollback'")) {
      return row.next() ? row.getLong(2) : 0;
    }
  }

  /** Returns the calls that can share the transaction. */
  private List<Call<P>> decode(Connection lent) throws IOException {
    var calls = new ArrayList<Call<P>>();
    for (CallRequest request : batch.calls()) {
      if (!request.isOrdinary() || !envelopeOf(request).equals(envelope)) {
        continue;
      }
      try {
        calls.add(new Call<>(request, request.payload(payloads, route.type()), lent, payloads));
      } catch (Refusal invalidPayload) {
        // The single call stores this refusal.
      }
    }
    return calls;
  }

  private List<Call<P>> claim(Connection db, List<Call<P>> calls) throws SQLException {
    // Each batch with a call for the locked row would keep a connection and its rows for a second.
    if (fence.lockWaits.areShort() && !Routines.isPostgres(db)) {
      throw new NothingClaimed();
    }
    String argument =
        calls.stream()
            .map(call -> call.request.forEntering(LockWaits.Wait.SHORT))
            .collect(joining(",", "[", "]"));
    String marks = calls.isEmpty() ? "" : Routines.call(db, "enter_all", argument);
    if (!marks.contains("1")) {
      throw new NothingClaimed();
    }
    return IntStream.range(0, calls.size())
        .filter(index -> marks.charAt(index) == '1')
        .mapToObj(calls::get)
        .toList();
  }

  private Map<CallRequest, String> end(Connection db, List<Call<P>> calls)
      throws IOException, SQLException {
    var answers = new LinkedHashMap<CallRequest, String>();
    var withOutcome = new ArrayList<CallRequest>();
    ArrayNode outcomes = Json.MAPPER.createArrayNode();
    for (Call<P> call : calls) {
      answers.put(call.request, OK);
      ObjectNode outcome = outcomeOf(call);
      if (outcome != null) {
        withOutcome.add(call.request);
        outcomes.add(outcome);
      }
    }
    var stored = Routines.endAll(db, outcomes.toString()).iterator();
    withOutcome.forEach(request -> answers.put(request, stored.next()));
    return answers;
  }

  /** Returns the entry for `trypact_end_all`, or null for a success without a result. */
  private ObjectNode outcomeOf(Call<P> call) throws IOException {
    if (call.isPending || (call.refusal != null && !call.request.is(Operation.TRY))) {
      throw new IllegalStateException("a call is pending, or is refused although it is no Try");
    }
    ObjectNode outcome = Json.MAPPER.createObjectNode();
    for (String name : List.of("xid", "branch_id", "kind", "operation")) {
      outcome.put(name, call.request.text(name));
    }
    if (call.refusal != null) {
      return outcome.put("refused", call.refusal.replace('\0', '?')); // PostgreSQL rejects NUL.
    }
    String result = Objects.requireNonNullElse(Results.encode(call), "null");
    if (call.expiresAt != null) {
      return outcome.put("result", result).put("expires_at", call.expiresAt.toString());
    }
    return result.equals("null") ? null : outcome.put("result", result);
  }

  /**
   * Reads the answers again, as {@link Fence#checkCommit} does. One row is no evidence for the
   * others, because a single call may have written it after the batch's commit has failed.
   */
  private Map<CallRequest, String> stored(Connection db, Map<CallRequest, String> claimed)
      throws IOException, SQLException {
    var answers = new LinkedHashMap<CallRequest, String>();
    for (CallRequest request : claimed.keySet()) {
      String text = Fence.requireStored(db, "enter", request.forEntering(LockWaits.Wait.SHORT));
      JsonNode answer = Json.MAPPER.readTree(text);
      if (answer.has("ok") || answer.has("refused")) {
        answers.put(request, text);
      }
    }
    return answers;
  }
}
