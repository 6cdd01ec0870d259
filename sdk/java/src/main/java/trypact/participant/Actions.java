package trypact.participant;

import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.util.EnumMap;
import java.util.LinkedHashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import trypact.Kind;
import trypact.Operation;
import trypact.internal.Json;
import trypact.internal.StandIn;

/** The actions of a participant with their handlers, as calls find them and as they register. */
final class Actions {
  /** A handler with the type of its payload. */
  record Route<P>(Class<P> type, Handler<P> handler) {
    /** Returns the handler if it accepts batches, or else null. */
    BatchAdapter<P> batch() {
      return handler instanceof BatchAdapter<P> adapter ? adapter : null;
    }

    boolean isExternal() {
      return handler instanceof External.Adapter;
    }

    boolean isStandIn() {
      return handler instanceof External.Adapter<P> external
          && external.handler() instanceof StandIn;
    }

    /** Runs the handler, and throws unless it has accepted the call. */
    void run(Call<P> call) throws Exception {
      var answer = Events.inHandler(call, () -> handler.run(call));
      Objects.requireNonNull(answer, "a handler returned null, not call.ok()");
      call.requireUnrefused();
    }

    /** Returns the class of the application's function. */
    Class<?> applicationClass() {
      return switch (handler) {
        case LocalPivot<P> pivot -> new Route<>(type, pivot.handler()).applicationClass();
        case External.Adapter<P> external -> external.handler().getClass();
        case TypedResult.Adapter<P> typed -> typed.handler().getClass();
        case BatchAdapter<P> batch -> batch.handler().getClass();
        default -> handler.getClass();
      };
    }
  }

  private static final class Action {
    final Map<Kind, Map<Operation, Route<?>>> routes = new EnumMap<>(Kind.class);
    final Set<String> topics = new LinkedHashSet<>();
    long callTimeoutMs;
    RateLimit rateLimit;
  }

  private static final String NAME = "[a-z][a-z0-9_]*\\.[a-z_][a-z0-9_]*";

  private final Map<String, Action> byName = new LinkedHashMap<>();
  private boolean isRegistered;

  <P> void add(String name, Kind kind, Class<P> type, Map<Operation, Handler<P>> handlers) {
    requireUnregistered();
    if (!name.matches(NAME)) {
      throw new IllegalArgumentException(
          "the action \"%s\" must have the form participant.verb in lower case, such as wallet.debit"
              .formatted(name));
    }
    var routes = new EnumMap<Operation, Route<?>>(Operation.class);
    Objects.requireNonNull(type, "the type of the payload; pass Void.class if there is none");
    handlers.forEach((operation, handler) -> routes.put(operation, new Route<>(type, handler)));
    Action action = byName.computeIfAbsent(name, _ -> new Action());
    // Spring may add a stand-in before or after the action that it replaces.
    action.routes.merge(
        kind,
        routes,
        (known, added) -> {
          if (isStandIn(known) == isStandIn(added)) {
            throw new IllegalArgumentException(
                name + " has " + kind.wireName() + " handlers already");
          }
          return isStandIn(added) ? added : known;
        });
  }

  private static boolean isStandIn(Map<Operation, Route<?>> routes) {
    return routes.values().stream().anyMatch(Route::isStandIn);
  }

  void subscribe(String name, String topic) {
    Action action = existing(name);
    if (!action.routes.containsKey(Kind.MESSAGE)) {
      throw new IllegalArgumentException(name + " receives no messages; add it with message()");
    }
    action.topics.add(Objects.requireNonNull(topic, "topic"));
  }

  void setCallTimeout(String name, long timeoutMs) {
    existing(name).callTimeoutMs = timeoutMs;
  }

  void setRateLimit(String name, RateLimit limit) {
    Action action = existing(name);
    if (action.rateLimit != null && !action.rateLimit.equals(limit)) {
      throw new IllegalArgumentException(
          "%s can have only one rate limit, got %s and %s"
              .formatted(name, action.rateLimit, limit));
    }
    action.rateLimit = limit;
  }

  /** Returns the handler for a call, or null. */
  Route<?> routeOf(CallRequest call) {
    Action action = byName.get(call.text("action"));
    try {
      var routes = action == null ? null : action.routes.get(Kind.of(call.text("kind")));
      return routes == null ? null : routes.get(Operation.of(call.text("operation")));
    } catch (IllegalArgumentException unknownName) {
      return null;
    }
  }

  boolean serves(String participant) {
    return byName.keySet().stream().anyMatch(name -> name.startsWith(participant + "."));
  }

  /**
   * Returns the field {@code actions} of a registration for each participant, and rejects changes.
   */
  Map<String, ArrayNode> register() {
    if (byName.isEmpty()) {
      throw new IllegalStateException("the participant has no actions; add them before it starts");
    }
    isRegistered = true;
    var participants = new LinkedHashMap<String, ArrayNode>();
    byName.forEach((name, action) -> {
      String[] parts = name.split("\\.");
      ObjectNode fields =
          participants.computeIfAbsent(parts[0], _ -> Json.MAPPER.createArrayNode()).addObject();
      fields.put("verb", parts[1]).put("call_timeout_ms", action.callTimeoutMs);
      fields.putPOJO("kinds", action.routes.keySet()).putPOJO("topics", action.topics);
      if (action.rateLimit != null) {
        fields
            .putObject("rate_limit")
            .put("name", action.rateLimit.name())
            .put("per_second", action.rateLimit.perSecond())
            .put("requests", action.rateLimit.requests());
      }
    });
    return participants;
  }

  private Action existing(String name) {
    requireUnregistered();
    Action action = byName.get(name);
    if (action == null) {
      throw new IllegalArgumentException(
          "there is no action " + name + "; add its handlers first. Added: " + byName.keySet());
    }
    return action;
  }

  private void requireUnregistered() {
    if (isRegistered) {
      throw new IllegalStateException(
          "the coordinator would not learn of this change; complete the actions before the participant starts");
    }
  }
}
