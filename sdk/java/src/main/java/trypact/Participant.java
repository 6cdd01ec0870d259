package trypact;

import static java.lang.System.Logger.Level.ERROR;
import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.JsonProcessingException;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.BooleanNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.io.InputStream;
import java.sql.Connection;
import java.util.Arrays;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.function.UnaryOperator;
import java.util.stream.Stream;

/**
 * Answers the coordinator's calls: verifies the signature, and runs a handler in one local
 * transaction with the fence. Add all handlers before the first call.
 */
public final class Participant {
  /** The HTTP response to a call. The body is JSON, to be sent in UTF-8. */
  public record Response(int status, Map<String, String> headers, String body) {}

  private record Route<P>(Class<P> type, Handler<P> handler) {}

  static final int BODY_BYTES_MAX = 2 << 20;
  static final System.Logger LOG = System.getLogger("trypact");
  private static final String NOT_UNDONE =
      "the Try stays pending, because its refusal would keep its writes: no Cancel follows a pivot"
          + " or a step after it; allowed: refuse(client, key, reason, undo), with an undo that"
          + " does nothing if there are no writes";
  private static final String OLD_COORDINATOR =
      "branch %s of transaction %s may keep its reservation: the coordinator is older than this"
          + " service, and before 0.3 it sends no Cancel to a declined Try; upgrade it";
  private static final String JSON = "application/json";
  private static final String DATABASE_NAME = "[A-Za-z0-9_.-]{1,64}";
  // The unsigned body with which the coordinator checks the URL. Its rejection is not logged.
  private static final byte[] PING = {'{', '}'};

  // A participant has either a single fence, or databases and a function that chooses among them.
  private final Fence single;
  private final Map<String, ? extends Transactions> databases;
  private final Function<Call<?>, String> chooser;
  private final Map<String, Fence> fences = new ConcurrentHashMap<>();
  private final Signatures signatures;
  private final Map<List<String>, Route<?>> routes = new LinkedHashMap<>();
  private final Map<Class<?>, String> reasons = new LinkedHashMap<>();
  private Payloads payloads = Json.DEFAULT;

  /** Reads TRYPACT_SIGNING_SECRET. Without it, logs a warning and rejects all calls. */
  public Participant(Transactions transactions) {
    this(transactions, System.getenv("TRYPACT_SIGNING_SECRET"));
  }

  public Participant(Transactions transactions, String signingSecret) {
    this.single = new Fence(transactions);
    this.databases = Map.of();
    this.chooser = null;
    this.signatures = new Signatures(signingSecret);
  }

  /**
   * Serves several databases, such as one for each tenant.
   *
   * @param databases is read for each call, so a concurrent map may grow while the service runs
   * @param database returns the name for the first call of a branch, which has no connection yet
   */
  public Participant(
      Map<String, ? extends Transactions> databases, Function<Call<?>, String> database) {
    this(databases, database, System.getenv("TRYPACT_SIGNING_SECRET"));
  }

  public Participant(
      Map<String, ? extends Transactions> databases,
      Function<Call<?>, String> database,
      String signingSecret) {
    this.single = null;
    this.databases = databases;
    this.chooser = Objects.requireNonNull(database);
    this.signatures = new Signatures(signingSecret);
  }

  /**
   * Converts payloads and results with a copy of the application's mapper, in which numbers stay
   * exact and a missing number does not become 0.
   *
   * @param mapper an ObjectMapper of Jackson 2 or 3; overloads would need both to compile
   */
  public Participant mapper(Object mapper) {
    payloads = mapper instanceof ObjectMapper second ? new Json(second) : new Json3(mapper);
    return this;
  }

  /** Adds a tcc action, such as "wallet.debit". The type is Void if it has no payload. */
  public <P> Participant tcc(
      String action, Class<P> type, Handler<P> reserve, Handler<P> confirm, Handler<P> cancel) {
    return add(action, "tcc", "try", type, reserve)
        .add(action, "tcc", "confirm", type, confirm)
        .add(action, "tcc", "cancel", type, cancel);
  }

  /** Adds a saga step with its compensation. */
  public <P> Participant saga(
      String action, Class<P> type, Handler<P> step, Handler<P> compensate) {
    return add(action, "saga", "try", type, step).add(action, "saga", "cancel", type, compensate);
  }

  /** Adds an action that receives messages and notices. */
  public <P> Participant message(String action, Class<P> type, Handler<P> deliver) {
    return add(action, "message", "deliver", type, deliver)
        .add(action, "notice", "deliver", type, deliver);
  }

  /** Refuses a Try that throws this exception, so that business code needs no {@link Refusal}. */
  public Participant refuseOn(Class<? extends Exception> type, String reason) {
    reasons.put(type, Objects.requireNonNull(reason));
    return this;
  }

  /** Throws if a result reads as a failure, because the operation would count as done. */
  private static void rejectFalse(JsonNode json, String remedy) {
    if (BooleanNode.FALSE.equals(json.has("ok") ? json.get("ok") : json)) {
      throw new IllegalArgumentException("the result is false, which is no success; " + remedy);
    }
  }

  private <P> Participant add(
      String action, String kind, String operation, Class<P> type, Handler<P> handler) {
    var route = new Route<>(type, Objects.requireNonNull(handler));
    if (routes.putIfAbsent(List.of(action, kind, operation), route) != null) {
      throw new IllegalArgumentException(action + " has " + kind + " handlers already");
    }
    return this;
  }

  /**
   * Answers one POST request.
   *
   * @param headers returns the value of a header, or null
   * @param request the raw body, because the signature covers its bytes
   * @throws IOException if the body cannot be read
   */
  public Response handle(UnaryOperator<String> headers, InputStream request) throws IOException {
    byte[] bytes = request.readNBytes(BODY_BYTES_MAX + 1);
    if (bytes.length > BODY_BYTES_MAX) {
      return error(413, "body_too_large");
    }
    if (Arrays.equals(bytes, PING)) {
      return error(401, "invalid_signature");
    }
    JsonNode fields;
    try {
      signatures.verify(headers, bytes);
      fields = fieldsBeforePayload(bytes).put("traceparent", headers.apply("traceparent"));
    } catch (SecurityException error) {
      String hint = bytes.length == 0 ? "; the body is empty, or a filter has read it" : "";
      LOG.log(WARNING, "rejected a call: " + error.getMessage() + hint);
      return error(401, "invalid_signature");
    } catch (JsonProcessingException error) {
      return error(400, "invalid_json");
    }
    var key = Stream.of("action", "kind", "operation").map(n -> fields.path(n).asText()).toList();
    String subject = String.join(" ", key) + " of " + fields.path("xid").asText();
    if (!routes.containsKey(key) && !isInspection(fields)) {
      LOG.log(ERROR, "no handler for " + subject);
      return error(500, "no_handler");
    }
    var run = new Run(new String(bytes, UTF_8), fields);
    try {
      String text = run.answer(routes.get(key));
      JsonNode answer = Json.MAPPER.readTree(text);
      int status = answer.has("pending") ? 202 : answer.has("error") ? 500 : 200;
      return new Response(status, Map.of("content-type", JSON), text);
    } catch (RetryLater later) {
      var delay = Map.of("content-type", JSON, "retry-after", Long.toString(later.delaySeconds));
      return new Response(
          503, delay, later instanceof LockWaits.Locked ? LockWaits.Locked.BODY : "{}");
    } catch (Throwable error) {
      LOG.log(ERROR, subject + " failed; the coordinator repeats the call", error);
      if (Failures.lacksRoutines(error)) {
        return error(500, "outdated_routines");
      }
      String code = run.hasEntered ? Failures.code(error) : "database_unavailable";
      return code.equals("database_unavailable")
          ? error(500, code)
          : error(500, code, Failures.classes(error));
    }
  }

  /**
   * Completes a pending operation together with its effect, and reports it to the coordinator. A
   * lost report is only logged, because the coordinator calls again and gets the same answer.
   *
   * @param key the {@link Call#key} of the pending call
   * @param effect writes in the same local transaction; after false or an exception, the operation
   *     stays pending
   * @throws CompletionTooEarly if the handler has not committed yet; repeat the completion later
   * @throws NotPending if the operation is already complete, or its branch was cancelled
   */
  public void complete(Client client, Key key, Object result, Effect effect) throws Exception {
    JsonNode json = Json.MAPPER.readTree(payloads.write(result));
    rejectFalse(json, "call refuse instead of complete, or leave the operation pending");
    finish(client, key, Json.MAPPER.createObjectNode().set("ok", json), effect);
  }

  /**
   * Completes a pending operation as refused, with the exceptions of {@link #complete}. The Cancel
   * of a refused Try undoes its writes.
   *
   * @throws IllegalStateException for the Try of a pivot, which gets no Cancel and stays pending
   */
  public void refuse(Client client, Key key, String reason) throws Exception {
    refuse(client, key, reason, null);
  }

  /**
   * Completes a pending operation as refused, even if no Cancel follows.
   *
   * @param undo undoes the handler's writes. It runs only if no Cancel does that: for a pivot, and
   *     for any operation but Try.
   */
  public void refuse(Client client, Key key, String reason, Effect undo) throws Exception {
    finish(client, key, Json.MAPPER.createObjectNode().put("refused", reason), undo);
  }

  private void finish(Client client, Key key, ObjectNode answer, Effect effect) throws Exception {
    var call =
        new Envelope(key.xid(), key.branchId(), key.operation(), "", key.database(), Map.of());
    String[] arguments = {key.xid(), key.branchId(), key.operation(), answer.toString()};
    Fence fence = fenceOf(key.database());
    fence.checkRollback(call);
    boolean isDeclined = answer.has("refused") && key.operation().equals("try");
    String outcome =
        fence.transact(
            call,
            db -> {
              String found = Routines.call(db, "finish", arguments);
              if (found.equals("completed") && effect != null) {
                runEffect(fence, db, effect);
              } else if (found.equals("completed") && isDeclined) {
                throw new IllegalStateException(NOT_UNDONE);
              }
              return found;
            });
    switch (outcome) {
      case "too_early" -> throw new CompletionTooEarly(key);
      case "already_completed" -> throw new NotPending.AlreadyCompleted(key);
      case "cancelled" -> throw new NotPending.Cancelled(key);
      default -> {}
    }
    if (!fence.isBuiltIn) {
      fence.checkCommit(call, "finish", arguments);
    }
    try {
      answer.put("operation", key.operation());
      JsonNode reply = client.report(key.xid(), key.branchId(), answer);
      if (isDeclined && !reply.path("cancels_declined").asBoolean()) {
        LOG.log(WARNING, OLD_COORDINATOR.formatted(key.branchId(), key.xid()));
      }
    } catch (TrypactException | OutcomeUnknown error) {
      LOG.log(WARNING, "the report failed, so the result waits for the next call", error);
    }
  }

  /**
   * Throws if the transaction ends within the effect, as `trypact_ok` does for a handler. After a
   * deadlock that the effect has caught, MySQL would commit the next statements without the fence.
   */
  private void runEffect(Fence fence, Connection db, Effect effect) throws Exception {
    var mark = Routines.mark(db);
    var interruptions = new Interruptions(db);
    if (!effect.run(Routines.withoutCommit(interruptions.watched()))) {
      throw new IllegalStateException(
          "the effect returned false, so the operation stays pending; complete it again later");
    }
    interruptions.checkSuccess();
    fence.transactions.flush();
    Routines.requireUnbroken(db, mark);
  }

  private Fence fenceOf(String name) {
    if (name == null) {
      return Objects.requireNonNull(
          single, "there are several databases; the key must have call.database()");
    }
    Transactions current = databases.get(name);
    if (current == null) {
      throw new IllegalStateException("this instance has no database named \"" + name + "\"");
    }
    return fences.compute(
        name, (key, old) -> old != null && old.transactions == current ? old : new Fence(current));
  }

  /** Whether a call inspects a served participant. It needs no route: `trypact_enter` answers. */
  private boolean isInspection(JsonNode fields) {
    String prefix = fields.path("participant").asText() + ".";
    return fields.path("operation").asText().equals("inspect")
        && routes.keySet().stream().anyMatch(key -> key.get(0).startsWith(prefix));
  }

  private static Response error(int status, String code) {
    return new Response(status, Map.of("content-type", JSON), "{\"error\":\"" + code + "\"}");
  }

  private static Response error(int status, String code, String exception) {
    var body = Json.MAPPER.createObjectNode().put("error", code).put("exception", exception);
    return new Response(status, Map.of("content-type", JSON), body.toString());
  }

  /**
   * Stops before the payload, which is the last field. A payload that Jackson rejects, such as a
   * number with 1001 digits, must be refused by its Try, and must not block its Cancel.
   */
  private static ObjectNode fieldsBeforePayload(byte[] body) throws IOException {
    ObjectNode fields = Json.MAPPER.createObjectNode();
    try (var parser = Json.MAPPER.createParser(body)) {
      parser.nextToken();
      for (String name; (name = parser.nextFieldName()) != null && !name.equals("payload"); ) {
        parser.nextToken();
        fields.set(name, Json.MAPPER.readTree(parser));
      }
    }
    return fields;
  }

  private <P> P decode(String body, Class<P> type) throws IOException {
    try {
      P value = payloads.payload(body, type);
      if (value == null && type != Void.class && type != Object.class) {
        throw new Refusal("invalid payload: it is missing", true);
      }
      return value;
    } catch (Payloads.Mismatch error) {
      // Jackson's message is only logged, because it quotes values and class names.
      LOG.log(WARNING, "a payload does not fit " + type.getName(), error);
      throw new Refusal("invalid payload: " + error.getMessage(), true);
    }
  }

  /** The local transactions of one call. */
  private final class Run {
    private final String body;
    private final JsonNode fields;
    private boolean hasEntered;
    private Callbacks callbacks = new Callbacks();

    Run(String body, JsonNode fields) {
      this.body = body;
      this.fields = fields;
    }

    String answer(Route<?> route) throws Exception {
      var call = Envelope.of(fields);
      if (single == null && call.database() == null) {
        return Json.MAPPER.writeValueAsString(
            isInspection(fields) ? Map.of("databases", databases.keySet()) : choose(route));
      }
      Fence fence = fenceOf(call.database());
      try {
        fence.checkRollback(call);
        LockWaits.Limited work = wait -> transact(fence, call, route, wait);
        String answer = fence.lockWaits.limit(call, body, fields.path("attempt").asInt(), work);
        return hasEntered && !fence.isBuiltIn ? fence.checkCommit(call, "enter", body) : answer;
      } catch (Refusal refusal) {
        String routine = refusal.failed ? "fail" : "refuse";
        return fence.transact(call, db -> Routines.call(db, routine, body, refusal.getMessage()));
      }
    }

    /** Runs the call in a local transaction, and then the callbacks of its handler. */
    private String transact(Fence fence, Envelope call, Route<?> route, String wait)
        throws Exception {
      try {
        return fence.transact(
            call,
            db -> {
              callbacks.run(); // Transactions may repeat its work, which needs the same locks.
              callbacks = new Callbacks();
              return fenced(fence, route, db, wait);
            });
      } finally {
        callbacks.run();
      }
    }

    /**
     * Names the branch's database. The coordinator stores the name, and repeats the call with it.
     */
    private JsonNode choose(Route<?> route) throws IOException {
      hasEntered = true; // The function fails as a handler does.
      String operation = fields.path("operation").asText();
      ObjectNode answer = Json.MAPPER.createObjectNode();
      try {
        var call = new Call<>(body, fields, decode(body, route.type), null, payloads);
        String name = Objects.requireNonNullElse(chooser.apply(call), "");
        if (name.isEmpty() || databases.get(name) == null) {
          throw new Refusal("UNKNOWN_DATABASE: no database is named \"" + name + "\"");
        }
        if (!name.matches(DATABASE_NAME)) {
          throw new IllegalStateException(
              "rename the database " + name + " to match " + DATABASE_NAME);
        }
        return answer.put("database", name);
      } catch (Refusal refusal) {
        // No Try runs before its database is stored, so this Cancel has nothing to undo.
        return operation.equals("cancel") && !fields.path("tried").asBoolean()
            ? answer.putNull("ok")
            : answer.put("refused", refusal.getMessage()).put("failed", true);
      }
    }

    /** Returns the refusal that `refuseOn` gives a Try for an exception, or that exception. */
    private Exception orRefusal(Exception error) {
      for (var reason : reasons.entrySet()) {
        if (reason.getKey().isInstance(error) && fields.path("operation").asText().equals("try")) {
          return (Refusal) new Refusal(reason.getValue()).initCause(error);
        }
      }
      return error;
    }

    private <P> String fenced(Fence fence, Route<P> route, Connection db, String wait)
        throws Exception {
      if (isInspection(fields)) {
        Routines.call(db, "require", Routines.VERSION); // so that a ping reports outdated routines
      }
      String limited = "{\"lock_wait\":\"" + wait + "\"," + body.substring(body.indexOf('{') + 1);
      String answer = Routines.call(db, "enter", limited);
      if (answer != null) {
        return answer;
      }
      hasEntered = true;
      P payload = decode(body, route.type);
      var interruptions = new Interruptions(db);
      Connection lent = Routines.withoutCommit(interruptions.watched());
      var call = new Call<>(body, fields, payload, lent, payloads);
      call.callbacks = callbacks;
      String traceParent = fields.path("traceparent").textValue();
      try (var bound = new ThreadScope(null, true, traceParent).bind()) {
        Objects.requireNonNull(route.handler.run(call), "a handler returned null, not call.ok()");
        interruptions.checkSuccess();
        fence.transactions.flush();
      } catch (Exception error) {
        Exception ending = orRefusal(error);
        if (ending instanceof Refusal) {
          interruptions.checkRefusal();
        }
        throw ending;
      }
      String result = payloads.write(call.result);
      rejectFalse(
          Json.MAPPER.readTree(result),
          fields.path("operation").asText().equals("try")
              ? "to refuse, throw new Refusal(reason)"
              : "to be called again, throw new RetryLater(delay)");
      return call.isPending
          ? Routines.call(db, "pending", body)
          : Routines.call(db, "ok_until", body, result, Objects.toString(call.expiresAt, null));
    }
  }
}
