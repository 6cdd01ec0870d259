package trypact.internal;

import java.io.IOException;
import java.util.function.Supplier;

/** Converts with a mapper that does not exist yet when the client is built. */
final class DeferredPayloads implements Payloads {
  private final Supplier<?> mapper;
  private volatile Payloads resolved;

  DeferredPayloads(Supplier<?> mapper) {
    this.mapper = mapper;
  }

  @Override
  public <P> P payload(String body, Class<P> type, boolean isStrict) throws IOException {
    return resolve().payload(body, type, isStrict);
  }

  @Override
  public String write(Object value) throws IOException {
    return resolve().write(value);
  }

  private Payloads resolve() {
    if (resolved == null) {
      Object found = mapper.get();
      resolved = found == null ? Json.DEFAULT : Payloads.of(found);
    }
    return resolved;
  }
}
