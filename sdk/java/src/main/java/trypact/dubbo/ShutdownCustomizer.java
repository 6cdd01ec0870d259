package trypact.dubbo;

import org.apache.dubbo.config.spring.context.DubboSpringInitContext;
import org.apache.dubbo.config.spring.context.DubboSpringInitCustomizer;
import org.springframework.beans.factory.support.RootBeanDefinition;

/** Adds a {@link DeferredShutdown} to each Spring context that uses Dubbo. */
public final class ShutdownCustomizer implements DubboSpringInitCustomizer {
  @Override
  public void customize(DubboSpringInitContext dubbo) {
    var definition =
        new RootBeanDefinition(DeferredShutdown.class, () -> new DeferredShutdown(dubbo));
    dubbo.getRegistry().registerBeanDefinition(DeferredShutdown.class.getName(), definition);
  }
}
