package trypact.client;

import static java.util.stream.Collectors.joining;
import static trypact.internal.Span.TRACE_PARENT;

import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationRegistry;
import io.micrometer.observation.transport.ReceiverContext;
import io.micrometer.observation.transport.SenderContext;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import trypact.internal.Bound;
import trypact.internal.Observer;
import trypact.internal.Secrets;
import trypact.internal.Span;
import trypact.internal.Warnings;

/**
 * Reports spans to Micrometer's Observation API.
 *
 * <p>Micrometer passes on the exceptions of the application's observation handlers. They are only
 * logged here, because they would otherwise cancel a transaction, or hide that it is confirmed.
 */
final class MicrometerObserver implements Observer {
  private static final String FAILED = "an observation failed, so traces or metrics are incomplete";
  // Each name has its own timers, so names with an order's id would fill the memory.
  private static final int NAMES_MAX = 100;

  private final Supplier<ObservationRegistry> registry;
  private final Set<String> names = new HashSet<>();

  MicrometerObserver(Supplier<ObservationRegistry> registry) {
    this.registry = registry;
  }

  @Override
  public Span transaction(String name, String xid) {
    var headers = new HashMap<String, String>();
    var context = new SenderContext<Map<String, String>>(Map::put);
    context.setCarrier(headers);
    return start(
        headers,
        () ->
            create("trypact.transaction", context)
                .contextualName("transaction " + name)
                .lowCardinalityKeyValue("transaction", tagOf(name))
                .highCardinalityKeyValue("trypact.xid", xid));
  }

  @Override
  public Span joinedCall(String xid, String traceParent) {
    return start(
        Map.of(),
        () -> {
          // A server that observes its requests has continued the caller's trace already.
          boolean hasParent = registry.get().getCurrentObservation() != null;
          var context = hasParent ? new Observation.Context() : receiving(traceParent);
          return create("trypact.join", context).highCardinalityKeyValue("trypact.xid", xid);
        });
  }

  @Override
  public Span handler(ObservedCall call) {
    return start(
        Map.of(),
        () ->
            withAction(create("trypact.handler", receiving(call.traceParent())), call, "")
                .highCardinalityKeyValue("trypact.xid", call.xid())
                .highCardinalityKeyValue("trypact.branch_id", call.branchId()));
  }

  @Override
  public Span batch(List<ObservedCall> calls) {
    String xids = calls.stream().map(ObservedCall::xid).collect(joining(" "));
    return start(
        Map.of(),
        () ->
            withAction(create("trypact.batch", receiving(null)), calls.getFirst(), " batch")
                .highCardinalityKeyValue("trypact.xids", xids));
  }

  private synchronized String tagOf(String name) {
    if (names.size() < NAMES_MAX) {
      names.add(name);
    }
    return names.contains(name) ? name : "other";
  }

  private Observation create(String name, Observation.Context context) {
    return Observation.createNotStarted(name, () -> context, registry.get());
  }

  private static Observation withAction(Observation observation, ObservedCall call, String suffix) {
    return observation
        .contextualName(call.action() + " " + call.operation() + suffix)
        .lowCardinalityKeyValue("action", call.action())
        .lowCardinalityKeyValue("operation", call.operation());
  }

  private static Observation.Context receiving(String traceParent) {
    var context = new ReceiverContext<Map<String, String>>(Map::get);
    context.setCarrier(traceParent == null ? Map.of() : Map.of(TRACE_PARENT, traceParent));
    return context;
  }

  /** Starts an observation, during which a tracer may write the outgoing headers. */
  private Span start(Map<String, String> headers, Supplier<Observation> factory) {
    try {
      Observation observation = factory.get();
      // The handlers before a broken one have started, so they still need the end of the span.
      boolean isStarted = guard(observation::start);
      return new MicrometerSpan(observation, isStarted, headers.get(TRACE_PARENT));
    } catch (Throwable error) {
      Warnings.eachMinute(FAILED, error);
      return Span.NONE;
    }
  }

  /** Runs a step that calls observation handlers, and returns whether it has succeeded. */
  private static boolean guard(Runnable step) {
    try {
      step.run();
      return true;
    } catch (Throwable error) {
      Warnings.eachMinute(FAILED, error);
      return false;
    }
  }

  private final class MicrometerSpan implements Span {
    private final Observation observation;
    private final boolean isStarted;
    private final String traceParent;
    private final AtomicBoolean hasEnded = new AtomicBoolean();

    MicrometerSpan(Observation observation, boolean isStarted, String traceParent) {
      this.observation = observation;
      this.isStarted = isStarted;
      this.traceParent = traceParent;
    }

    @Override
    public String traceParent() {
      return traceParent;
    }

    @Override
    public Bound bind() {
      if (!isStarted || hasEnded.get()) {
        return Span.NONE.bind();
      }
      // After a handler's exception, Micrometer leaves the scope on the thread without returning
      // it, so the scope is read from the registry, and its predecessor is restored here.
      ObservationRegistry scopes = registry.get();
      Observation.Scope previous = scopes.getCurrentObservationScope();
      guard(observation::openScope);
      Observation.Scope opened = scopes.getCurrentObservationScope();
      return () -> {
        if (opened != previous && !guard(() -> opened.close())) {
          scopes.setCurrentObservationScope(previous);
        }
      };
    }

    @Override
    public void end(String outcome, Throwable error) {
      if (hasEnded.getAndSet(true)) {
        return;
      }
      if (error != null) {
        // The error is masked, because even that of an initiator's block may quote a database row.
        guard(() -> observation.error(new Secrets(List.of()).masked(error)));
      }
      guard(() -> observation.lowCardinalityKeyValue("outcome", outcome).stop());
    }
  }
}
