package payment;

import java.net.http.HttpClient;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.http.client.JdkClientHttpRequestFactory;
import org.springframework.stereotype.Component;
import org.springframework.web.client.HttpServerErrorException.InternalServerError;
import org.springframework.web.client.RestClient;

/** The client of the payment provider, which replays its first response to an idempotency key. */
@Component
class Provider {
  /** {@code refunds} is the number of its refunds, including those that have failed. */
  record Payment(String id, String status, String url, int refunds) {}

  private final RestClient http;

  Provider(RestClient.Builder builder, @Value("${provider.url}") String url) {
    // The JDK's client ends its request when the library interrupts a slow Try.
    var client = HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();
    var requests = new JdkClientHttpRequestFactory(client);
    requests.setReadTimeout(Duration.ofSeconds(10));
    this.http = builder.baseUrl(url + "/payments").requestFactory(requests).build();
  }

  /** Creates an unpaid payment. Its webhooks carry the xid. */
  Payment create(long cents, String xid, String key) {
    return post("", Map.of("cents", cents, "metadata", Map.of("xid", xid)), key);
  }

  Payment read(String id) {
    return http.get().uri("/{id}", id).retrieve().body(Payment.class);
  }

  Payment charge(String id, String card, String key) {
    return post("/" + id + "/charge", Map.of("card", card), key);
  }

  void close(String id) {
    http.post().uri("/{id}/close", id).retrieve().toBodilessEntity();
  }

  Payment refund(String id, String key) {
    return post("/" + id + "/refund", Map.of(), key);
  }

  /** Tries a fixed series of keys, because the provider replays a 500 while it keeps a key. */
  private Payment post(String path, Map<String, ?> body, String key) {
    for (String suffix : List.of("", "/2", "/3")) {
      var request = http.post().uri(path).header("Idempotency-Key", key + suffix);
      try {
        return request.body(body).retrieve().body(Payment.class);
      } catch (InternalServerError error) {
        if (!error.getResponseHeaders().containsHeader("Idempotent-Replayed")) {
          throw error;
        }
      }
    }
    throw new IllegalStateException("the provider has failed for each idempotency key");
  }
}
