package trypact.dubbo;

import org.apache.dubbo.common.URL;
import org.apache.dubbo.rpc.Invoker;

/** An invoker that differs from another one only in {@link #invoke}. */
abstract class DelegatingInvoker<T> implements Invoker<T> {
  final Invoker<T> next;

  DelegatingInvoker(Invoker<T> next) {
    this.next = next;
  }

  @Override
  public Class<T> getInterface() {
    return next.getInterface();
  }

  @Override
  public URL getUrl() {
    return next.getUrl();
  }

  @Override
  public boolean isAvailable() {
    return next.isAvailable();
  }

  @Override
  public void destroy() {
    next.destroy();
  }

  @Override
  public String toString() {
    return next.toString();
  }
}
