package trypact;

import java.io.IOException;
import java.util.List;
import java.util.TreeMap;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.support.HttpRequestWrapper;

/**
 * Passes the {@link Transaction#current} transaction on in the requests of a RestClient or a
 * RestTemplate, with the checks of {@link OutgoingCall}.
 */
public final class PropagatingInterceptor implements ClientHttpRequestInterceptor {
  @Override
  public ClientHttpResponse intercept(
      HttpRequest request, byte[] body, ClientHttpRequestExecution execution) throws IOException {
    return OutgoingCall.run(
        originalOf(request),
        call -> {
          HttpHeaders headers = request.getHeaders();
          return call.attempt(
              () -> {
                call.writeHeaders(headers::getFirst, headers::set, name -> remove(headers, name));
                ClientHttpResponse response = execution.execute(request, body);
                call.setStatus(response.getStatusCode().value());
                return response;
              });
        });
  }

  /** Avoids HttpHeaders.remove, whose signature differs between Spring 6 and 7. */
  private static void remove(HttpHeaders headers, String name) {
    var kept = new TreeMap<String, List<String>>(String.CASE_INSENSITIVE_ORDER);
    headers.forEach(kept::put);
    kept.remove(name);
    headers.clear();
    kept.forEach(headers::put);
  }

  /** A load balancer wraps the same request again for each retry. */
  private static HttpRequest originalOf(HttpRequest request) {
    return request instanceof HttpRequestWrapper wrapper
        ? originalOf(wrapper.getRequest())
        : request;
  }
}
