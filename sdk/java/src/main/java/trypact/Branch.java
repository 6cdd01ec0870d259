package trypact;

import com.fasterxml.jackson.databind.node.ObjectNode;

/** The description of a branch. It is immutable, and its payload is encoded at once. */
public final class Branch {
  final ObjectNode fields;

  private Branch(ObjectNode fields) {
    this.fields = fields;
  }

  public static Branch tcc(String action, Object payload) {
    return of("tcc", payload).with("action", action);
  }

  public static Branch saga(String action, Object payload) {
    return of("saga", payload).with("action", action);
  }

  public static Branch message(String action, Object payload) {
    return of("message", payload).with("action", action);
  }

  /** Returns a message that is given up after a limited number of attempts. */
  public static Branch notice(String action, Object payload) {
    return of("notice", payload).with("action", action);
  }

  /** Returns a message for each subscriber of a topic. */
  public static Branch topic(String topic, Object payload) {
    return of("message", payload).with("topic", topic);
  }

  /** Returns a copy with another field of the protocol, such as "id", "after" or "pivot". */
  public Branch with(String field, Object value) {
    return new Branch(fields.deepCopy().set(field, Json.MAPPER.valueToTree(value)));
  }

  /** Returns a message or notice that follows "confirm" (the default), "cancel" or "any". */
  public Branch on(String decision) {
    return with("on", decision);
  }

  /** Returns a copy whose result is passed to the branches that name it in "after". */
  public Branch shareResult() {
    return with("share_result", true);
  }

  boolean isDelivery() {
    return fields.path("kind").asText().matches("message|notice");
  }

  /** Returns the default id of a branch: the last word of its action or topic. */
  static String verbOf(ObjectNode fields) {
    return fields.path(fields.has("topic") ? "topic" : "action").asText().replaceFirst(".*\\.", "");
  }

  private static Branch of(String kind, Object payload) {
    return new Branch(Json.MAPPER.createObjectNode().put("kind", kind)).with("payload", payload);
  }
}
