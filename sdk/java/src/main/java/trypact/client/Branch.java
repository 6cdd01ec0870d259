package trypact.client;

import com.fasterxml.jackson.databind.node.ObjectNode;
import com.fasterxml.jackson.databind.util.RawValue;
import java.io.IOException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Objects;
import java.util.Set;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.stream.IntStream;
import trypact.DeliverOn;
import trypact.Kind;
import trypact.internal.Durations;
import trypact.internal.Json;
import trypact.internal.Payloads;
import trypact.internal.PivotCheck;

/**
 * The description of a branch. Each option returns a copy.
 *
 * <p>The client's mapper encodes the payload when the branch is added to a transaction. An action
 * without a payload takes null.
 */
public final class Branch {
  private final Kind kind;
  private final Object payload;
  // The fields of the protocol, except for the payload.
  private final ObjectNode fields;
  private final Order order;
  // Null unless it is the branch of a typed local pivot.
  private final PivotCheck check;

  /**
   * The earlier branches of a one-shot transaction that a branch waits for.
   *
   * @param followsAll whether it waits for all tcc and saga branches
   */
  private record Order(boolean followsAll, List<String> actions) {}

  private Branch(Kind kind, Object payload, ObjectNode fields, Order order, PivotCheck check) {
    this.kind = kind;
    this.payload = payload;
    this.fields = fields;
    this.order = order;
    this.check = check;
  }

  /** Returns a branch that reserves with its Try, and then gets a Confirm or a Cancel. */
  public static Branch tcc(String action, Object payload) {
    return of(Kind.TCC, "action", action, payload);
  }

  /** Returns a step that takes effect at once, and is compensated after a Cancel. */
  public static Branch saga(String action, Object payload) {
    return of(Kind.SAGA, "action", action, payload);
  }

  /**
   * Returns the saga step whose answer decides the transaction, such as a {@link
   * trypact.participant.Participant#localPivot local pivot}. It runs after all tcc and saga
   * branches that precede it in {@link Transaction#execute}.
   */
  public static Branch pivot(String action, Object payload) {
    ObjectNode fields = saga(action, payload).pivot().fields;
    return new Branch(Kind.SAGA, payload, fields, new Order(true, List.of()), null);
  }

  /** Returns a message, which is delivered after the decision until its handler succeeds. */
  public static Branch message(String action, Object payload) {
    return of(Kind.MESSAGE, "action", action, payload);
  }

  /** Returns a message that is given up after a limited number of attempts. */
  public static Branch notice(String action, Object payload) {
    return of(Kind.NOTICE, "action", action, payload);
  }

  /** Returns a message for each subscriber of a topic. */
  public static Branch topic(String topic, Object payload) {
    return of(Kind.MESSAGE, "topic", topic, payload);
  }

  /** Sets the id, which by default is the last word of the action or the topic. */
  public Branch id(String id) {
    return with(copy -> copy.put("id", Objects.requireNonNull(id, "id")));
  }

  /** Runs this branch only after the branches with these ids, and compensates it before them. */
  public Branch after(String... branchIds) {
    return with(copy -> Arrays.stream(branchIds).forEach(copy.withArray("after")::add));
  }

  /**
   * Runs this branch only after all branches of these actions that precede it in {@link
   * Transaction#execute} or {@link Transaction#start}. Those methods send nothing, and throw {@link
   * IllegalArgumentException}, if an action has no such branch.
   */
  public Branch follows(Action<?>... actions) {
    var names = new ArrayList<>(order.actions);
    Arrays.stream(actions).map(Action::name).forEach(names::add);
    return new Branch(kind, payload, fields, new Order(order.followsAll, names), check);
  }

  /** Makes a saga step the point of no return: its success confirms the transaction. */
  public Branch pivot() {
    return with(copy -> copy.put("pivot", true));
  }

  /**
   * Passes the result of the Try to the branches that name this one in {@link #after}, and to the
   * Confirms of the branches that it names there.
   */
  public Branch shareResult() {
    return with(copy -> copy.put("share_result", true));
  }

  /** Sets the decisions after which a message or a notice is delivered; by default CONFIRM. */
  public Branch on(DeliverOn decisions) {
    return with(copy -> copy.put("on", decisions.wireName()));
  }

  /** Delivers a message or a notice no earlier than this time after the decision. */
  public Branch delay(Duration delay) {
    return with(copy -> copy.put("delay_ms", Durations.toMillis("delay", delay)));
  }

  /** Gives up a Try or a notice after this number of failed calls. */
  public Branch attempts(int attempts) {
    return with(copy -> copy.put("attempts_max", attempts));
  }

  /**
   * Gives up a Try or a notice when its calls have failed for this time, which starts again after a
   * pending answer.
   */
  public Branch retryFor(Duration time) {
    return with(copy -> copy.put("retry_for_ms", Durations.toMillis("retryFor", time)));
  }

  String action() {
    return fields.path("action").asText();
  }

  boolean isDelivery() {
    return kind == Kind.MESSAGE || kind == Kind.NOTICE;
  }

  Branch checkedBy(PivotCheck check) {
    return new Branch(kind, payload, fields, order, check);
  }

  PivotCheck check() {
    return check;
  }

  /** Throws if the branch has an option that an interactive transaction cannot keep. */
  void rejectFollows() {
    if (!order.actions.isEmpty()) {
      throw new IllegalArgumentException(
          "follows needs execute or start; a block runs its Tries in its own order");
    }
  }

  /** Returns the branches of a one-shot transaction as the coordinator receives them. */
  static List<ObjectNode> encodeAll(Branch[] branches, Payloads payloads) {
    var encoded = new ArrayList<ObjectNode>();
    List<String> ids = idsOf(branches);
    for (int i = 0; i < branches.length; i++) {
      Branch branch = branches[i];
      ObjectNode fields = branch.encode(payloads);
      if (branch.order.followsAll || !branch.order.actions.isEmpty()) {
        fields.putPOJO("after", branch.predecessors(Arrays.asList(branches).subList(0, i), ids));
      }
      encoded.add(fields);
    }
    return encoded;
  }

  /** Returns the ids of the branches after which this branch runs. */
  private Set<String> predecessors(List<Branch> earlier, List<String> ids) {
    var after = new LinkedHashSet<String>();
    fields.path("after").forEach(id -> after.add(id.asText()));
    for (String action : order.actions) {
      List<String> found = idsWhere(earlier, ids, other -> other.action().equals(action));
      if (found.isEmpty()) {
        throw new IllegalArgumentException(
            "%s follows %s, which has no branch before it".formatted(verbOf(fields), action));
      }
      after.addAll(found);
    }
    after.addAll(idsWhere(earlier, ids, other -> order.followsAll && !other.isDelivery()));
    return after;
  }

  private static List<String> idsWhere(
      List<Branch> branches, List<String> ids, Predicate<Branch> condition) {
    return IntStream.range(0, branches.size())
        .filter(index -> condition.test(branches.get(index)))
        .mapToObj(ids::get)
        .toList();
  }

  /** Returns the ids that the coordinator gives the branches of a one-shot transaction. */
  static List<String> idsOf(Branch[] branches) {
    var ids = new ArrayList<String>();
    for (Branch branch : branches) {
      ids.add(branch.fields.path("id").asText(""));
    }
    for (int i = 0; i < branches.length; i++) {
      if (ids.get(i).isEmpty()) {
        ids.set(i, freeId(verbOf(branches[i].fields), ids));
      }
    }
    return ids;
  }

  /** Returns the branch as the coordinator receives it. */
  ObjectNode encode(Payloads payloads) {
    try {
      return fields.deepCopy().putRawValue("payload", new RawValue(payloads.write(payload)));
    } catch (IOException | RuntimeException error) {
      throw new IllegalArgumentException(
          "the payload of " + verbOf(fields) + " cannot be encoded: " + error.getMessage(), error);
    }
  }

  /** Returns the default id of an encoded branch: the last word of its action or topic. */
  static String verbOf(ObjectNode fields) {
    return fields.path(fields.has("topic") ? "topic" : "action").asText().replaceFirst(".*\\.", "");
  }

  /** Returns the wanted id, with a number appended if it is in use. */
  static String freeId(String wanted, Collection<String> used) {
    String id = wanted;
    for (int number = 2; used.contains(id); number++) {
      id = wanted + "-" + number;
    }
    return id;
  }

  private Branch with(Consumer<ObjectNode> change) {
    ObjectNode copy = fields.deepCopy();
    change.accept(copy);
    return new Branch(kind, payload, copy, order, check);
  }

  private static Branch of(Kind kind, String field, String name, Object payload) {
    ObjectNode fields = Json.MAPPER.createObjectNode().put("kind", kind.wireName());
    fields.put(field, Objects.requireNonNull(name, field));
    return new Branch(kind, payload, fields, new Order(false, List.of()), null);
  }
}
