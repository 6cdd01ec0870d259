package trypact;

import java.io.IOException;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;

/**
 * Passes the {@link Transaction#current} transaction on in the requests of a RestClient or a
 * RestTemplate. Outside of a transaction it changes nothing, and in a handler it throws.
 */
public final class PropagatingInterceptor implements ClientHttpRequestInterceptor {
  @Override
  public ClientHttpResponse intercept(
      HttpRequest request, byte[] body, ClientHttpRequestExecution execution) throws IOException {
    OutgoingCall call = ThreadScope.get().outgoing(request.getHeaders()::getFirst);
    call.headers().forEach(request.getHeaders()::set);
    ClientHttpResponse response = execution.execute(request, body);
    call.setStatus(response.getStatusCode().value());
    return response;
  }
}
