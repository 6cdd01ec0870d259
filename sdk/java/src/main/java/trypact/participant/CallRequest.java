package trypact.participant;

import static java.lang.System.Logger.Level.WARNING;
import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonStreamContext;
import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.IOException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import trypact.Operation;
import trypact.internal.Json;
import trypact.internal.Observer;
import trypact.internal.Payloads;
import trypact.internal.Secrets;

/**
 * The body of a request of the coordinator, with all fields decoded but the payload.
 *
 * <p>The payload is the last field, and is decoded only for a handler. A payload that Jackson
 * rejects, such as a number with 1001 digits, must be refused by its Try, and must not block its
 * Cancel.
 */
final class CallRequest {
  private static final System.Logger LOG = System.getLogger("trypact");

  // The routines do not read these, and a connection's character set may lack their characters.
  private static final List<String> NOT_FOR_ROUTINES =
      List.of("metadata", "shared_results", "omitted_results", "trace_parent");
  private static final List<String> UNUSUAL_FIELDS = List.of("replay", "rehearsal", "slow_commit");
  private static final Set<String> FOR_FENCE =
      Set.of("inspect", "list_expired", "delete_expired", "skip");
  private static final int VALUES_MAX = 200;
  private static final int VALUE_CHARS_MAX = 200;

  private final String body;
  // An object with only the field "payload", so that no decoding reads the other fields again.
  private final String payloadObject;
  final String traceParent;
  // An instant of System.nanoTime.
  final long receivedNs = System.nanoTime();
  // Whether this is the Try of a local pivot. The participant sets it when it has found the route.
  boolean isLocalPivot;
  // The result of the branch's Try, once a handler has read it.
  volatile String tryResult = "null";
  private final ObjectNode fields = Json.MAPPER.createObjectNode();

  CallRequest(byte[] bytes, String traceParent) throws IOException {
    this.body = new String(bytes, UTF_8);
    try (var parser = Json.MAPPER.createParser(bytes)) {
      parser.nextToken();
      for (String name; (name = parser.nextFieldName()) != null && !name.equals("payload"); ) {
        parser.nextToken();
        fields.set(name, Json.MAPPER.readTree(parser));
      }
      payloadObject = parser.hasToken(JsonToken.FIELD_NAME) ? objectFrom(parser, bytes) : "{}";
    }
    // A call in a batch has a field instead of the header.
    this.traceParent = traceParent != null ? traceParent : field("trace_parent").textValue();
  }

  private static String objectFrom(JsonParser atField, byte[] bytes) {
    int start = (int) atField.currentTokenLocation().getByteOffset();
    return "{" + new String(bytes, start, bytes.length - start, UTF_8).stripTrailing();
  }

  /** Decodes the payload. Throws the exception of {@link #invalidPayload} if it does not fit. */
  <P> P payload(Payloads payloads, Class<P> type) throws IOException {
    try {
      P value = payloads.payload(payloadObject, type, isLocalPivot);
      if (value == null && type != Void.class && type != Object.class) {
        throw invalidPayload("it is missing");
      }
      return value;
    } catch (Payloads.Mismatch error) {
      // Jackson's message is only logged, because it quotes values and class names.
      LOG.log(WARNING, "a payload does not fit " + type.getName(), masked(error));
      throw invalidPayload(secretsOf(List.of(this)).mask(error.getMessage()));
    }
  }

  /**
   * Returns a refusal, because a retry would have the same payload. A local pivot fails instead
   * until it gives up, because another release of its service may be able to read the payload.
   */
  private RuntimeException invalidPayload(String problem) {
    String reason = "invalid payload: " + problem;
    return isLocalPivot && !LocalPivot.givesUp(this)
        ? new IllegalArgumentException(reason)
        : new Refuse(reason, true);
  }

  /** Whether the payload was sent as exactly this text. */
  boolean hasPayload(String json) {
    return payloadObject.equals("{\"payload\":" + json + "}");
  }

  /** Returns a new tree of the payload, which is missing if it exceeds a limit of Jackson. */
  JsonNode payloadAsJson() {
    try {
      return Json.MAPPER.readTree(payloadObject).path("payload");
    } catch (IOException tooLarge) {
      return Json.MAPPER.missingNode();
    }
  }

  /** Returns an error of this call for a log or a span. */
  Throwable masked(Throwable error) {
    return secretsOf(List.of(this)).masked(error);
  }

  /** Returns the secrets in all that the handlers of some calls can read. */
  static Secrets secretsOf(List<CallRequest> calls) {
    var documents = new ArrayList<String>();
    for (CallRequest call : calls) {
      documents.add(call.body);
      documents.add(call.tryResult);
      call.field("shared_results").forEach(shared -> documents.add(shared.path("result").asText()));
    }
    return new Secrets(documents);
  }

  /** Names the database of a pivot's check, as the coordinator does for a call. */
  void setDatabase(String name) {
    fields.put("database", name);
  }

  JsonNode field(String name) {
    return fields.path(name);
  }

  /** Returns a text field, or "" if the request lacks it. */
  String text(String name) {
    return fields.path(name).asText("");
  }

  boolean is(Operation operation) {
    return text("operation").equals(operation.wireName());
  }

  /** Whether the call is the Try of a pivot, or of a step after it. */
  boolean hasNoCancel() {
    return field("no_cancel").asBoolean();
  }

  /** Whether the call is a replay or follows a pivot, so that its transaction has its decision. */
  private boolean isDecided() {
    return fields.has("replay") || field("follows_pivot").asBoolean();
  }

  /** Whether a failure may become a stored refusal, which cancels the transaction. */
  boolean mayGiveUp() {
    return isLocalPivot && isOrdinary() && !isDecided();
  }

  /** Whether the call is a Try whose failure can still cancel the transaction. */
  boolean isCancellable() {
    return is(Operation.TRY) && (!hasNoCancel() || isLocalPivot && !isDecided());
  }

  /** Whether the routines answer the request without a handler. */
  boolean isForFence() {
    return FOR_FENCE.contains(text("operation"));
  }

  /**
   * Whether the call lacks the fields that exclude it from batches and {@code trypact_ok_fields}.
   */
  boolean isOrdinary() {
    return UNUSUAL_FIELDS.stream().noneMatch(fields::has);
  }

  /** Returns a name for the log, such as "wallet.debit tcc try". */
  String handlerName() {
    return String.join(" ", text("action"), text("kind"), text("operation"));
  }

  boolean isSkip() {
    return text("operation").equals("skip");
  }

  /** Returns the participant that the request addresses. */
  String participant() {
    return isForFence() ? text("participant") : participantOf(text("action"));
  }

  static String participantOf(String action) {
    return action.split("\\.", 2)[0];
  }

  Observer.ObservedCall observed() {
    return new Observer.ObservedCall(
        text("xid"), text("branch_id"), text("action"), text("operation"), traceParent);
  }

  Map<String, String> metadata() {
    var metadata = new HashMap<String, String>();
    for (var entry : fields.path("metadata").properties()) {
      metadata.put(entry.getKey(), entry.getValue().asText());
    }
    return Map.copyOf(metadata);
  }

  Envelope envelope() {
    return new Envelope(
        text("xid"),
        text("branch_id"),
        isForFence() ? Operation.INSPECT : Operation.of(text("operation")),
        text("action"),
        fields.path("database").textValue(),
        metadata(),
        isCancellable());
  }

  /** Returns the argument CALL of the fence's routines. */
  String forRoutines() {
    return readByRoutines().toString();
  }

  /** Returns the argument of a routine that locks the branch, with the limit for lock waits. */
  String forEntering(LockWait wait) {
    return readByRoutines().put("lock_wait", wait.wireName).toString();
  }

  /** Returns the arguments of {@code trypact_enter_fields}. */
  String[] enteringFields(LockWait wait) {
    return new String[] {
      text("xid"),
      text("branch_id"),
      text("action"),
      text("kind"),
      text("operation"),
      text("not_after"),
      text("tried"),
      text("fence_id"),
      text("timeout_ms"),
      wait.wireName
    };
  }

  private ObjectNode readByRoutines() {
    return Json.MAPPER.createObjectNode().<ObjectNode>setAll(fields).without(NOT_FOR_ROUTINES);
  }

  /**
   * Returns the first values in the metadata and the payload, each with its path, such as
   * "payload.lines.sku=tea". A path has no indexes, because the order of lines makes no difference.
   */
  Set<String> values() {
    var values = new HashSet<String>();
    try (JsonParser parser = Json.MAPPER.createParser(body)) {
      for (JsonToken token; values.size() < VALUES_MAX && (token = parser.nextToken()) != null; ) {
        String path = token.isScalarValue() ? pathOf(parser.getParsingContext()) : "";
        boolean isOfCaller = path.startsWith(".metadata") || path.startsWith(".payload");
        if (isOfCaller && parser.getTextLength() <= VALUE_CHARS_MAX) {
          values.add(path.substring(1) + "=" + parser.getText());
        }
      }
    } catch (IOException undecodable) {
      // The values before the error are as good for a comparison.
    }
    return values;
  }

  private static String pathOf(JsonStreamContext context) {
    if (context.inRoot()) {
      return "";
    }
    return pathOf(context.getParent()) + (context.inObject() ? "." + context.getCurrentName() : "");
  }
}
