package trypact;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.Arrays;
import java.util.LinkedHashSet;
import java.util.Set;

/**
 * A transaction of an initiator, for one thread: one-shot with {@link #execute}, or interactive
 * with {@link #add} and {@link #commit}. Its requests throw {@link TrypactException} or {@link
 * OutcomeUnknown}.
 */
public final class Transaction implements AutoCloseable {
  private final Client client;
  private final String xid;
  private final ObjectNode options;
  private final Set<String> branchIds = new LinkedHashSet<>();
  private final Set<String> triedIds = new LinkedHashSet<>();
  private boolean isStarted;
  private boolean isEnding;

  Transaction(Client client, String name, String xid) {
    this.client = client;
    this.xid = xid;
    this.options = Json.MAPPER.createObjectNode().put("name", name);
  }

  public String xid() {
    return xid;
  }

  /** Sets "timeout_ms", "labels" or "metadata", before the first request. */
  public Transaction with(String field, Object value) {
    options.set(field, Json.MAPPER.valueToTree(value));
    return this;
  }

  /** Runs the branches as a one-shot transaction, and returns only if it is confirmed. */
  public Outcome execute(Branch... branches) {
    if (branches.length == 0) {
      throw new IllegalArgumentException("a one-shot transaction needs at least one branch");
    }
    Client.warnInsideLocalTransaction();
    ObjectNode body = options.deepCopy().set("branches", array(branches));
    return new Outcome(client.repeat("PUT", xid, "", body, "xid"));
  }

  /** Adds a branch to an interactive transaction, and returns the result of its Try. */
  public <R> R add(Branch branch, Class<R> resultType) {
    ObjectNode body = branch.fields.deepCopy();
    String id = body.path("id").asText(body.path("action").asText().replaceFirst(".*\\.", ""));
    body.remove("id");
    // The coordinator would take an equal second branch for a repetition, and run only the first.
    if (triedIds.contains(id)) {
      throw new IllegalArgumentException(
          "the id " + id + " is in use; set another with(\"id\", ...)");
    }
    start();
    branchIds.add(id);
    var answer = client.repeat("PUT", xid, "/branches/" + Client.escape(id), body, "result");
    triedIds.add(id);
    return Json.result(answer.get("result"), resultType);
  }

  /**
   * Confirms the interactive transaction with further messages; returns only if it is confirmed.
   */
  public Outcome commit(Branch... deliveries) {
    Client.warnInsideLocalTransaction();
    start();
    isEnding = true;
    ObjectNode body = Json.MAPPER.createObjectNode().set("deliveries", array(deliveries));
    body.set("branches", Json.MAPPER.valueToTree(branchIds));
    return new Outcome(client.repeat("POST", xid, "/commit", body, "xid"));
  }

  /** Cancels the interactive transaction. */
  public Outcome rollback(String reason) {
    isEnding = true;
    ObjectNode body = Json.MAPPER.createObjectNode().put("reason", reason);
    return new Outcome(client.repeat("POST", xid, "/rollback", body, "xid"));
  }

  /** Cancels an interactive transaction, unless a commit or a rollback was sent. */
  @Override
  public void close() {
    if (isStarted && !isEnding) {
      rollback("the initiator has not committed");
    }
  }

  private void start() {
    if (!isStarted) {
      client.repeat("PUT", xid, "", options, "xid");
      isStarted = true;
    }
  }

  private static ArrayNode array(Branch... branches) {
    var fields = Arrays.stream(branches).map(branch -> branch.fields).toList();
    return Json.MAPPER.createArrayNode().addAll(fields);
  }
}
