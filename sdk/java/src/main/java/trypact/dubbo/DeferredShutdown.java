package trypact.dubbo;

import static org.apache.dubbo.rpc.model.ModelConstants.KEEP_RUNNING_ON_SPRING_CLOSED;
import static org.apache.dubbo.rpc.model.ModelConstants.KEEP_RUNNING_ON_SPRING_CLOSED_KEY;

import org.apache.dubbo.common.config.ConfigurationUtils;
import org.apache.dubbo.config.spring.context.DubboSpringInitContext;
import org.apache.dubbo.rpc.model.ModuleModel;
import org.springframework.context.ApplicationListener;
import org.springframework.context.SmartLifecycle;
import org.springframework.context.event.ContextClosedEvent;
import org.springframework.core.Ordered;

/**
 * Stops Dubbo only after the application has finished its requests.
 *
 * <p>Dubbo itself stops as soon as Spring begins to close, while the web server still accepts
 * requests. Their calls would fail, so each shutdown under load would cancel some transactions.
 */
final class DeferredShutdown
    implements ApplicationListener<ContextClosedEvent>, Ordered, SmartLifecycle {
  // After the web server, the listeners of brokers and the executors (MAX_VALUE / 2), which call
  // references. Before the participant (MAX_VALUE / 4), whose branches the services still add.
  private static final int PHASE = Integer.MAX_VALUE / 3;

  private final DubboSpringInitContext dubbo;
  // Spring also stops its beans for a pause, after which Dubbo could not start again.
  private volatile boolean isDeferred;

  DeferredShutdown(DubboSpringInitContext dubbo) {
    this.dubbo = dubbo;
  }

  @Override
  public void onApplicationEvent(ContextClosedEvent event) {
    ModuleModel module = dubbo.getModuleModel();
    // The events of child contexts arrive here too.
    boolean isOwnContext =
        event.getApplicationContext().getAutowireCapableBeanFactory() == dubbo.getBeanFactory();
    if (isOwnContext && !module.isDestroyed() && !hasOwnSetting(module)) {
      module.setAttribute(KEEP_RUNNING_ON_SPRING_CLOSED, true);
      isDeferred = true;
    }
  }

  /** Whether the application has chosen by itself if Dubbo stops with Spring. */
  private static boolean hasOwnSetting(ModuleModel module) {
    return module.getAttribute(KEEP_RUNNING_ON_SPRING_CLOSED) != null
        || ConfigurationUtils.getProperty(module, KEEP_RUNNING_ON_SPRING_CLOSED_KEY) != null;
  }

  /** Precedes Dubbo's listener, which reads the attribute. */
  @Override
  public int getOrder() {
    return HIGHEST_PRECEDENCE;
  }

  @Override
  public void start() {}

  @Override
  public void stop() {
    if (isDeferred) {
      dubbo.getModuleModel().destroy();
    }
  }

  @Override
  public boolean isRunning() {
    return !dubbo.getModuleModel().isDestroyed();
  }

  @Override
  public int getPhase() {
    return PHASE;
  }
}
