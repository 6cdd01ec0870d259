package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.stream.Collectors.joining;
import static org.junit.jupiter.api.Assertions.assertEquals;

import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import trypact.internal.Json;

/** Tries of new branches of the action a.b, to be sent together or alone. */
final class Batch {
  /** The body of a batch handler's loop. */
  interface Step {
    Call.Answer run(Call<String> call) throws Exception;
  }

  static final String OK = "{'ok':null}";
  final List<ObjectNode> calls = new ArrayList<>();

  Batch(Object... payloads) {
    for (Object payload : payloads) {
      ObjectNode call = Json.MAPPER.createObjectNode().put("xid", Database.id());
      call.put("branch_id", "b").put("action", "a.b").put("kind", "tcc").put("operation", "try");
      call.put("attempt", 1).put("timeout_ms", 120_000).putNull("not_after");
      calls.add(call.putPOJO("payload", payload));
    }
  }

  static BatchHandler<String> loop(Step step) {
    return calls -> {
      var answers = new ArrayList<Call.Answer>();
      for (Call<String> call : calls) {
        answers.add(step.run(call));
      }
      return answers;
    };
  }

  /** Adds the handler for all kinds and operations. */
  static Participant serve(Participant participant, BatchHandler<String> handler) {
    Handler<String> all = Handler.batch(handler);
    return participant
        .tcc("a.b", String.class, all, all, all)
        .saga("a.b", String.class, all, all)
        .message("a.b", String.class, all);
  }

  static Participant serve(LocalTransactions transactions, BatchHandler<String> handler) {
    return serve(Database.participant(transactions), handler);
  }

  Batch set(String field, Object value) {
    calls.forEach(call -> call.putPOJO(field, value));
    return this;
  }

  Batch set(int index, String field, Object value) {
    calls.get(index).putPOJO(field, value);
    return this;
  }

  String xid(int index) {
    return calls.get(index).get("xid").asText();
  }

  byte[] body() {
    return calls.stream()
        .map(call -> "\u001e" + text(call) + "\n")
        .collect(joining())
        .getBytes(UTF_8);
  }

  /** Returns the answers with a space between them. */
  String send(Participant participant) throws IOException {
    Participant.Response response = Database.send(participant, body());
    assertEquals(200, response.status());
    assertEquals("application/json-seq", response.headers().get("content-type"));
    return Arrays.stream(response.body().split("\u001e"))
        .skip(1)
        .map(Batch::brief)
        .collect(joining(" "));
  }

  Participant.Response responseAlone(Participant participant, int index) throws IOException {
    return Database.send(participant, text(calls.get(index)).getBytes(UTF_8));
  }

  String sendAlone(Participant participant, int index) throws IOException {
    return brief(responseAlone(participant, index).body().replaceFirst(",\"exception\":.*", "}"));
  }

  /** Returns the {@link Database#state} of each branch. */
  String states(Database database) {
    return calls.stream()
        .map(call -> database.state(call.get("xid").asText()))
        .collect(joining(", "));
  }

  /** The payload must be the last field. */
  private static String text(ObjectNode call) {
    return call.set("payload", call.remove("payload")).toString();
  }

  private static String brief(String json) {
    return json.replaceAll("\\s", "").replace('"', '\'');
  }
}
