package observed;

import io.micrometer.observation.Observation.Context;
import io.micrometer.observation.ObservationHandler;
import org.springframework.boot.autoconfigure.condition.ConditionalOnWebApplication;
import org.springframework.stereotype.Component;

/**
 * Logs the context of each handler's span, which includes the tracer's ids, in place of an
 * exporter.
 */
@Component
@ConditionalOnWebApplication
class SpanLog implements ObservationHandler<Context> {
  @Override
  public boolean supportsContext(Context context) {
    return "trypact.handler".equals(context.getName());
  }

  @Override
  public void onStop(Context context) {
    Store.LOG.info(
        "span of " + context.getHighCardinalityKeyValue("trypact.xid").getValue() + ": " + context);
  }
}
