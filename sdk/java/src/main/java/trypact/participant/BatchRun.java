package trypact.participant;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.stream.Collectors.joining;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.stream.IntStream;
import trypact.Operation;
import trypact.internal.ClientLink;
import trypact.internal.Json;
import trypact.internal.Payloads;
import trypact.internal.Reruns;
import trypact.internal.jdbc.Routines;
import trypact.participant.Actions.Route;

/**
 * The local transactions of a batch. They commit only successes and refused Tries, and throw after
 * anything else, so that the rules for the other outcomes exist only for single calls.
 *
 * <p>A handler may have written for a call before it refuses that call, so a run with a refusal
 * never commits. The last transaction of such a batch reruns the accepted calls and stores the
 * refusals. Both share one commit, because an accepted call may have taken what a refused call
 * lacked.
 *
 * <p>The writes of one refused call may also have caused the refusal of another. So several
 * refusals stand only if a run of just these calls refuses them all and writes no row. Otherwise
 * these calls get no answer, and run alone.
 */
final class BatchRun<P> {
  /** Rolls back a transaction that has no call for the handler. */
  @SuppressWarnings("serial")
  private static final class NothingClaimed extends RuntimeException {}

  /** Rolls back a run, and has the facts for the next transaction. */
  @SuppressWarnings("serial")
  private static final class DiscardedRun extends RuntimeException {
    final List<CallRequest> claimed = new ArrayList<>();
    final Map<CallRequest, String> refusals = new HashMap<>();

    // The run has refused all its calls, and the database has counted no write.
    final boolean isVerified;

    DiscardedRun(List<? extends Call<?>> calls, boolean isVerified) {
      super("the handler has refused a call, so its run is rolled back");
      this.isVerified = isVerified;
      for (Call<?> call : calls) {
        claimed.add(call.request);
        if (call.isRefused()) {
          refusals.put(call.request, call.refusal);
        }
      }
    }

    List<CallRequest> accepted() {
      return claimed.stream().filter(request -> !refusals.containsKey(request)).toList();
    }

    List<CallRequest> refused() {
      return claimed.stream().filter(refusals::containsKey).toList();
    }
  }

  /** Gives each claimed call its outcome, or throws to roll the transaction back. */
  private interface Run<P> {
    void answer(Connection db, Loan loan, List<Call<P>> calls) throws Exception;
  }

  private static final String OK = "{\"ok\": null}";

  private final BatchRequest batch;
  private final Route<P> route;
  private final Fence fence;
  private final ClientLink client;
  private final Envelope envelope;
  private final long deadlineNs;

  BatchRun(BatchRequest batch, Route<P> route, Fence fence, ClientLink client) {
    this.batch = batch;
    this.route = route;
    this.fence = fence;
    this.client = client;
    this.envelope = envelopeOf(batch.first());
    this.deadlineNs = System.nanoTime() + MILLISECONDS.toNanos(batch.timeoutMs());
  }

  /** Returns the answers of the calls that have committed. */
  Map<CallRequest, String> answers() throws Exception {
    fence.checkRollback(envelope);
    try {
      Map<CallRequest, String> answers = commitWithoutRefusedWrites();
      return fence.isBuiltIn ? answers : fence.transact(envelope, db -> stored(db, answers));
    } catch (NothingClaimed nothing) {
      return Map.of();
    }
  }

  /** Omits the branch, because LocalTransactions must see only values that hold for all calls. */
  private Envelope envelopeOf(CallRequest request) {
    Envelope own = request.envelope();
    Map<String, String> metadata = fence.transactions.readsMetadata() ? own.metadata() : Map.of();
    return new Envelope(
        "", "", own.operation(), own.action(), own.database(), metadata, own.isCancellable());
  }

  private Map<CallRequest, String> commitWithoutRefusedWrites() throws Exception {
    // Counting writes costs a query, which pays only if all calls are likely to be refused.
    boolean countsWrites = route.batch().isSoldOut().getAndSet(false);
    try {
      return commit(batch.calls(), (db, loan, calls) -> runTrial(db, loan, calls, countsWrites));
    } catch (DiscardedRun first) {
      if (first.refusals.size() == 1) {
        return rerunAccepted(first.claimed, first.refusals);
      }
      DiscardedRun last =
          countsWrites && first.accepted().isEmpty() ? first : rerunRefused(first.refused());
      if (!last.isVerified || last.refusals.size() < first.refusals.size()) {
        return first.accepted().isEmpty() ? Map.of() : rerunAccepted(first.accepted(), Map.of());
      }
      route.batch().isSoldOut().set(true);
      return rerunAccepted(first.claimed, last.refusals);
    }
  }

  /** Runs the handler with only the refused calls, and rolls back whatever it answers. */
  private DiscardedRun rerunRefused(List<CallRequest> refused) throws Exception {
    try {
      commit(
          refused,
          (db, loan, calls) -> {
            runTrial(db, loan, calls, true);
            throw new DiscardedRun(calls, false);
          });
    } catch (DiscardedRun rerun) {
      return rerun;
    }
    throw new IllegalStateException("LocalTransactions has hidden the exception of its work");
  }

  /** Decodes and claims the calls, runs them and stores their answers, in one transaction. */
  private Map<CallRequest, String> commit(List<CallRequest> requests, Run<P> run) throws Exception {
    return fence.transactWithCallbacks(
        envelope,
        (db, callbacks) ->
            TimeLimit.run(db, deadlineNs, () -> fenced(db, callbacks, requests, run)));
  }

  private Map<CallRequest, String> fenced(
      Connection db, Callbacks callbacks, List<CallRequest> requests, Run<P> run) throws Exception {
    var loan = new Loan(db);
    List<Call<P>> calls = claim(db, decode(requests, loan.connection));
    calls.forEach(call -> call.callbacks = callbacks);
    run.answer(db, loan, calls);
    return end(db, calls);
  }

  /**
   * Throws a {@link DiscardedRun} after a refusal, unless that may follow from the error of another
   * call, such as a duplicate key in a shared INSERT. Then it fails the batch.
   */
  private void runTrial(Connection db, Loan loan, List<Call<P>> calls, boolean countsWrites)
      throws Exception {
    // Null if the database has no counters.
    String writesBefore = countsWrites ? Routines.call(db, "count_writes") : null;
    boolean isTry = batch.first().is(Operation.TRY);
    // MySQL continues after a failed statement, whereas PostgreSQL aborts the transaction.
    boolean countsErrors = isTry && !Routines.isPostgres(db);
    long before = countsErrors ? rollbacks(db) : 0;
    runHandler(loan, calls);
    if (calls.stream().noneMatch(Call::isRefused)) {
      return;
    }
    if (!isTry) {
      throw new IllegalStateException("the handler has refused a call that is not a Try");
    }
    if (countsErrors && rollbacks(db) != before) {
      throw new SQLException("the handler has refused a call, and a statement has failed");
    }
    // This routine fails if the transaction is aborted or has ended. Unlike `trypact_end_all`, it
    // does not make the run ready for a commit.
    Routines.call(db, "try_result", calls.getFirst().request.forRoutines());
    boolean isVerified =
        writesBefore != null
            && calls.stream().allMatch(Call::isRefused)
            && writesBefore.equals(Routines.call(db, "count_writes"));
    throw new DiscardedRun(calls, isVerified);
  }

  /** Commits the refusals together with a run of the other calls. */
  private Map<CallRequest, String> rerunAccepted(
      List<CallRequest> requests, Map<CallRequest, String> refusals) throws Exception {
    return commit(
        requests,
        (_, loan, calls) -> {
          if (calls.size() < requests.size()) {
            throw new IllegalStateException(
                "a call has expired or was answered elsewhere before the rerun");
          }
          calls.forEach(call -> call.refusal = refusals.get(call.request));
          acceptAgain(loan, calls.stream().filter(call -> !call.isRefused()).toList());
        });
  }

  /** Throws unless all accepted calls succeed again, because the refusals may depend on them. */
  private void acceptAgain(Loan loan, List<Call<P>> accepted) throws Exception {
    if (!accepted.isEmpty()) {
      runHandler(loan, accepted);
    }
    if (accepted.stream().anyMatch(Call::isRefused)) {
      throw new IllegalStateException(
          "the handler has refused a call that its first run had accepted");
    }
  }

  private void runHandler(Loan loan, List<Call<P>> calls) throws Exception {
    Reruns.beforeHandler();
    try (var _ = client.bindHandler(null)) {
      try (loan) {
        Events.inHandler(
            calls.getFirst(),
            () -> {
              route.batch().runAll(calls);
              return null;
            });
      }
      // This covers refusals too. After an unseen deadlock, the next routine fails, and MySQL's
      // shortest lock timeout outlasts the time limit of the coordinator's batches.
      loan.interruptions.checkSuccess();
      fence.transactions.flush();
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
  private List<Call<P>> decode(List<CallRequest> requests, Connection lent) throws IOException {
    Payloads payloads = client.payloads();
    var calls = new ArrayList<Call<P>>();
    for (CallRequest request : requests) {
      if (!request.isOrdinary() || !envelopeOf(request).equals(envelope)) {
        continue;
      }
      try {
        var generated = new GeneratedValues<>(request, payloads, route);
        // Only a call that runs alone keeps its generated values.
        if (generated.isEmpty()) {
          calls.add(new Call<>(request, generated.payload(), lent, payloads));
        }
      } catch (Refuse invalidPayload) {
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
            .map(call -> call.request.forEntering(LockWait.SHORT))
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

  /** Returns the entry for {@code trypact_end_all}, or null for a success without a result. */
  private ObjectNode outcomeOf(Call<P> call) throws IOException {
    if (call.isPending) {
      throw new IllegalStateException("a call is pending");
    }
    ObjectNode outcome = Json.MAPPER.createObjectNode();
    for (String name : List.of("xid", "branch_id", "kind", "operation")) {
      outcome.put(name, call.request.text(name));
    }
    if (call.isRefused()) {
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
      String text = Fence.requireStored(db, "enter", request.forEntering(LockWait.SHORT));
      JsonNode answer = Json.MAPPER.readTree(text);
      if (answer.has("ok") || answer.has("refused")) {
        answers.put(request, text);
      }
    }
    return answers;
  }
}
