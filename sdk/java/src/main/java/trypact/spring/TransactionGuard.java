package trypact.spring;

import org.aopalliance.intercept.MethodInterceptor;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.beans.factory.config.BeanPostProcessor;
import org.springframework.core.PriorityOrdered;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.internal.GuardedManager;

/**
 * Shows {@link SpringTransactions} which transactions a handler requests, because Spring silently
 * drops the attributes of a method that joins. It also shows the client suspended transactions and
 * those of a {@code TransactionTemplate}, inside which a decision is rejected. Without Spring Boot,
 * add it with {@code @Import(TransactionGuard.class)}.
 *
 * <p>Each transaction manager gets a proxy with its interfaces, which rejects nothing outside of
 * handlers. Spring's own {@code validateExistingTransaction} would affect the whole application.
 */
public final class TransactionGuard implements BeanPostProcessor, PriorityOrdered {
  /** Returns the proxy for a manager that is not a bean. All code must then use this proxy. */
  public static PlatformTransactionManager of(PlatformTransactionManager manager) {
    if (manager instanceof GuardedManager) {
      return manager;
    }
    var proxy = new ProxyFactory(manager);
    proxy.addInterface(GuardedManager.class);
    proxy.addAdvice((MethodInterceptor) SpringScope::intercept);
    return (PlatformTransactionManager) proxy.getProxy();
  }

  @Override
  public Object postProcessAfterInitialization(Object bean, String name) {
    return bean instanceof PlatformTransactionManager manager ? of(manager) : bean;
  }

  /** A priority, so that a manager on which another post-processor depends gets its proxy too. */
  @Override
  public int getOrder() {
    return LOWEST_PRECEDENCE;
  }
}
