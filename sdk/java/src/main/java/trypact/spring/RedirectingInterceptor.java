package trypact.spring;

import java.io.IOException;
import java.net.URI;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Objects;
import org.springframework.http.HttpHeaders;
import org.springframework.http.HttpMethod;
import org.springframework.http.HttpRequest;
import org.springframework.http.client.ClientHttpRequestExecution;
import org.springframework.http.client.ClientHttpRequestFactory;
import org.springframework.http.client.ClientHttpRequestInterceptor;
import org.springframework.http.client.ClientHttpResponse;
import org.springframework.http.client.InterceptingClientHttpRequestFactory;
import org.springframework.http.client.support.HttpRequestWrapper;
import trypact.client.Services;
import trypact.internal.http.Hop;

/** Follows redirects as {@link Hop} describes. It must be the last interceptor of its chain. */
record RedirectingInterceptor(Services services) implements ClientHttpRequestInterceptor {
  /** Returns a factory that follows the redirects which the given factory returns. */
  static ClientHttpRequestFactory wrap(ClientHttpRequestFactory factory, Services services) {
    return new InterceptingClientHttpRequestFactory(
        factory, List.of(new RedirectingInterceptor(services)));
  }

  @Override
  public ClientHttpResponse intercept(
      HttpRequest first, byte[] body, ClientHttpRequestExecution execution) throws IOException {
    var headers = new HashMap<String, Collection<String>>();
    first.getHeaders().forEach(headers::put);
    var hop = new Hop(first.getMethod().name(), first.getURI().toString(), headers, body, 0);
    ClientHttpResponse response = execution.execute(first, body);
    while ((hop = next(hop, response)) != null) {
      response.close();
      byte[] content = Objects.requireNonNullElse(hop.body(), new byte[0]);
      response = execution.execute(requestOf(hop, first), content);
    }
    return response;
  }

  private Hop next(Hop hop, ClientHttpResponse response) throws IOException {
    try {
      String location = response.getHeaders().getFirst(HttpHeaders.LOCATION);
      return hop.next(response.getStatusCode().value(), location, services);
    } catch (IOException error) {
      response.close();
      throw error;
    }
  }

  private static HttpRequest requestOf(Hop hop, HttpRequest first) {
    var headers = new HttpHeaders();
    hop.headers().forEach((name, values) -> values.forEach(value -> headers.add(name, value)));
    return new HttpRequestWrapper(first) {
      @Override
      public HttpMethod getMethod() {
        return HttpMethod.valueOf(hop.method());
      }

      @Override
      public URI getURI() {
        return URI.create(hop.url());
      }

      @Override
      public HttpHeaders getHeaders() {
        return headers;
      }
    };
  }
}
