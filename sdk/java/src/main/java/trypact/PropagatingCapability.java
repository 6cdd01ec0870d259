package trypact;

import feign.Capability;
import feign.Request;
import feign.Response;
import java.util.Collection;
import java.util.List;
import java.util.TreeMap;

/**
 * Passes the {@link Transaction#current} transaction on in the requests of Feign. As a bean, it
 * applies to each {@code @FeignClient}. Outside of a transaction it changes nothing, and in a
 * handler it throws. It is no RequestInterceptor, because that would not see the response.
 */
public final class PropagatingCapability implements Capability {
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
                template.removeHeader(name).headerLiteral(name, value);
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
