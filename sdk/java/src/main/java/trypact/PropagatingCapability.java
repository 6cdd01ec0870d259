package trypact;

import feign.Capability;
import feign.InvocationHandlerFactory;
import feign.Request;
import feign.Response;
import java.lang.reflect.InvocationHandler;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.TreeMap;
import java.util.concurrent.atomic.AtomicReference;
import org.springframework.core.Ordered;
import org.springframework.core.annotation.Order;

/**
 * Passes the {@link Transaction#current} transaction on in the requests of Feign. As a bean, it
 * applies to each {@code @FeignClient}. Outside of a transaction it changes nothing, and in a
 * handler it throws. It is no RequestInterceptor, because that would not see the response.
 */
@Order(Ordered.HIGHEST_PRECEDENCE) // inside a cache, whose hits need no call
public final class PropagatingCapability implements Capability {
  /** How a method has ended. */
  private enum Ending {
    NONE,
    VALUE,
    EXCEPTION
  }

  /**
   * Encloses a circuit breaker, which may run the method on another thread, or not at all. Its
   * fallback must then not pass for a call that has added its branches.
   */
  @Override
  public InvocationHandlerFactory enrich(InvocationHandlerFactory factory) {
    return (target, methods) -> {
      InvocationHandler plain = factory.create(target, methods);
      return (proxy, method, arguments) -> {
        ThreadScope scope = ThreadScope.get();
        if (!methods.containsKey(method)) { // equals, hashCode or toString
          return arguments != null && arguments[0] == proxy
              ? true
              : plain.invoke(proxy, method, arguments);
        }
        scope.checkCall();
        if (scope.transaction() == null) {
          return plain.invoke(proxy, method, arguments);
        }
        var ending = new AtomicReference<>(Ending.NONE);
        var bound = new HashMap<>(methods);
        bound.put(
            method,
            values -> {
              try (var binding = scope.bind()) {
                Object value = methods.get(method).invoke(values);
                ending.set(Ending.VALUE);
                return value;
              } finally {
                ending.compareAndSet(Ending.NONE, Ending.EXCEPTION);
              }
            });
        Ending seen = Ending.EXCEPTION;
        try {
          Object value = factory.create(target, bound).invoke(proxy, method, arguments);
          seen = Ending.VALUE;
          return value;
        } finally {
          if (seen != ending.get()) {
            scope.transaction().addFallback(method.getName());
          }
        }
      };
    };
  }

  @Override
  public feign.Client enrich(feign.Client client) {
    return (request, options) -> {
      var headers = new TreeMap<String, Collection<String>>(String.CASE_INSENSITIVE_ORDER);
      headers.putAll(request.headers());
      OutgoingCall call =
          ThreadScope.get()
              .outgoing(
                  name -> headers.getOrDefault(name, List.of()).stream().findFirst().orElse(null));
      var template = request.requestTemplate();
      call.headers()
          .forEach(
              (name, value) -> {
                headers.put(name, List.of(value));
                // A Retryer builds its next request from the template, and so repeats this call.
                template.removeHeader(name).header(name, value);
              });
      var propagating =
          Request.create(
              request.httpMethod(),
              request.url(),
              headers,
              request.body(),
              request.charset(),
              template);
      Response response = client.execute(propagating, options);
      call.setStatus(response.status());
      return response;
    };
  }
}
