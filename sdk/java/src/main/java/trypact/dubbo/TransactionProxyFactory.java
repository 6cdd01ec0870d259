package trypact.dubbo;

import static org.apache.dubbo.common.constants.CommonConstants.CONSUMER_SIDE;

import org.apache.dubbo.common.URL;
import org.apache.dubbo.rpc.Invoker;
import org.apache.dubbo.rpc.ProxyFactory;

/**
 * Makes each reference propagate the current transaction, and each service join it.
 *
 * <p>It wraps Dubbo's proxy factories, because no {@code Filter} is next to the application's code.
 * A forced mock responds before the first filter of a reference, and the application's own filter
 * can turn the exception of a service into a value after the last one.
 */
public final class TransactionProxyFactory implements ProxyFactory {
  private final ProxyFactory factory;

  /** Dubbo recognizes a wrapper by this constructor. */
  public TransactionProxyFactory(ProxyFactory factory) {
    this.factory = factory;
  }

  @Override
  public <T> T getProxy(Invoker<T> invoker) {
    return factory.getProxy(propagating(invoker));
  }

  @Override
  public <T> T getProxy(Invoker<T> invoker, boolean generic) {
    return factory.getProxy(propagating(invoker), generic);
  }

  /** Mock classes and callbacks get an invoker too, but with the URL of a consumer. */
  @Override
  public <T> Invoker<T> getInvoker(T service, Class<T> type, URL url) {
    Invoker<T> invoker = factory.getInvoker(service, type, url);
    return CONSUMER_SIDE.equals(url.getSide()) ? invoker : new JoiningInvoker<>(invoker);
  }

  private static <T> Invoker<T> propagating(Invoker<T> invoker) {
    return isInternal(invoker.getUrl()) ? invoker : new PropagatingInvoker<>(invoker);
  }

  /** Dubbo calls its own metadata service on the thread that first uses a lazy reference. */
  private static boolean isInternal(URL url) {
    return url.getServiceModel() != null && url.getServiceModel().getModuleModel().isInternal();
  }
}
