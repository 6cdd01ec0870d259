package trypact.participant;

import java.util.Objects;

/** The result of a typed Try, until it is set on its call. */
record TypedResult<R>(R value, boolean isPending) implements TryResult<R> {
  static Call.Accepted accept(Call<?> call, TryResult<?> result) {
    if (result instanceof TypedResult<?> typed) {
      return typed.isPending ? call.pending(typed.value) : call.result(typed.value);
    }
    return (Call.Accepted) result;
  }

  /** Adapts a typed Try. A plain handler is not wrapped, so that it can still receive batches. */
  @SuppressWarnings("unchecked")
  static <P> Handler<P> handlerOf(TryHandler<P, ?> typed) {
    return typed instanceof Handler<?> plain
        ? (Handler<P>) plain
        : new Adapter<>(Objects.requireNonNull(typed, "handler"));
  }

  /** Runs a typed Try as a handler, and keeps the application's class for error reports. */
  record Adapter<P>(TryHandler<P, ?> handler) implements Handler<P> {
    @Override
    public Call.Accepted run(Call<P> call) throws Exception {
      return accept(call, handler.run(call));
    }
  }
}
