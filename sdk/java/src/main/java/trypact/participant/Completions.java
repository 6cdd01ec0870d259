package trypact.participant;

import static java.lang.System.Logger.Level.WARNING;
import static trypact.Operation.CONFIRM;
import static trypact.Operation.TRY;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.sql.Connection;
import java.util.Map;
import java.util.Objects;
import trypact.client.OutcomeUnknown;
import trypact.client.TrypactException;
import trypact.internal.ClientLink;
import trypact.internal.Json;
import trypact.internal.Reruns;
import trypact.internal.jdbc.Routines;

/** Completes the pending operations of a fence, and reports their answers to the coordinator. */
record Completions(Fence fence, ClientLink client) {
  private static final System.Logger LOG = System.getLogger("trypact");
  private static final String NOT_UNDONE =
      "the Try stays pending, because its refusal would keep its writes: no Cancel follows a pivot"
          + " or a step after it; call refuse(key, reason, undo) with an undo that"
          + " does nothing if there are no writes";

  /**
   * @param outcome the value of {@code trypact_finish}
   * @param answer the answer that the row holds, or null if there is none to report
   */
  private record Finished(String outcome, String answer) {}

  /** Stores an answer, or throws the exceptions of {@link Participant#complete}. */
  void finish(Key key, ObjectNode answer, Effect effect) throws Exception {
    var call =
        new Envelope(
            key.xid(), key.branchId(), key.operation(), "", key.database(), Map.of(), false);
    fence.checkRollback(call);
    Finished finished = fence.transact(call, db -> store(db, key, answer, effect));
    switch (finished.outcome) {
      case "too_early" -> throw withoutPendingRow(key);
      case "cancelled" -> throw new CancelledBeforeCompletion(key);
      case "already_completed" -> {
        report(key, finished.answer); // The report of the first completion may have been lost.
        throw new AlreadyCompleted(key);
      }
      default -> {
        if (!fence.isBuiltIn) {
          fence.checkCommit(call, "finish_run", arguments(key, answer));
        }
        report(key, finished.answer);
      }
    }
  }

  private static String[] arguments(Key key, ObjectNode answer) {
    String runNumber = Objects.toString(key.runNumber(), "");
    return new String[] {
      key.xid(), key.branchId(), key.operation().wireName(), answer.toString(), runNumber
    };
  }

  private Finished store(Connection db, Key key, ObjectNode answer, Effect effect)
      throws Exception {
    String outcome = Routines.call(db, "finish_run", arguments(key, answer));
    boolean isTry = key.operation() == TRY;
    if (outcome.equals("completed") && effect != null) {
      runEffect(db, key, effect);
    } else if (outcome.equals("completed") && isTry && answer.has("refused")) {
      throw new IllegalStateException(NOT_UNDONE);
    }
    // A Try that succeeds without a result keeps its provisional result, which only the row has.
    if (outcome.equals("already_completed") || isTry && answer.path("ok").isNull()) {
      String[] row = {key.xid(), key.branchId(), key.operation().wireName()};
      return new Finished(outcome, Routines.call(db, "completed_answer", row));
    }
    return new Finished(outcome, answer.toString());
  }

  /**
   * Throws if the transaction ends within the effect, as {@code trypact_ok} does for a handler.
   * After a deadlock that the effect has caught, MySQL would commit the next statements without the
   * fence.
   */
  private void runEffect(Connection db, Key key, Effect effect) throws Exception {
    Routines.call(db, "begin_effect", key.xid(), key.branchId(), key.operation().wireName());
    var loan = new Loan(db);
    Reruns.beforeHandler();
    try (loan) {
      if (!effect.run(loan.connection)) {
        throw new IllegalStateException(
            "the effect returned false, so the operation stays pending; complete it again later");
      }
    }
    loan.interruptions.checkSuccess();
    fence.transactions.flush();
    Routines.call(db, "end_effect", key.xid(), key.branchId());
  }

  private void report(Key key, String answer) throws IOException {
    if (answer == null) {
      return;
    }
    var report = (ObjectNode) Json.MAPPER.readTree(answer);
    try {
      client.report(key.xid(), key.branchId(), report.put("operation", key.operation().wireName()));
    } catch (TrypactException | OutcomeUnknown error) {
      LOG.log(WARNING, "the report failed, so the result waits for the next call", error);
    }
  }

  /**
   * Returns the exception for an operation whose handler has not committed yet, or whose row the
   * fence's cleanup has deleted. Only the coordinator can tell them apart. A transaction that it
   * lacks may still begin, so that completion counts as too early.
   */
  private RuntimeException withoutPendingRow(Key key) {
    JsonNode transaction = client.find(key.xid());
    String state = transaction.path("state").asText();
    if (!state.matches("confirmed|cancelled") || awaitsDelivery(transaction, key)) {
      return new CompletionTooEarly(key);
    }
    return state.equals("cancelled") && (key.operation() == TRY || key.operation() == CONFIRM)
        ? new CancelledBeforeCompletion(key)
        : new AlreadyCompleted(key);
  }

  /**
   * Whether the branch is a delivery that is still open. A pruned transaction lists no branches,
   * and has no open delivery.
   */
  private static boolean awaitsDelivery(JsonNode transaction, Key key) {
    for (JsonNode branch : transaction.path("branches")) {
      if (branch.path("id").asText().equals(key.branchId())) {
        return branch.path("state").asText().matches("registered|delivering");
      }
    }
    return false;
  }
}
