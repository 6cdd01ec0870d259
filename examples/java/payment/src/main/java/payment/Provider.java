package payment;

import java.util.Map;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.stereotype.Component;
import org.springframework.web.client.RestClient;

/** The client of the payment provider. The xid is the idempotency key of a payment. */
@Component
class Provider {
  record Payment(String status, String url) {}

  private final RestClient http;

  Provider(RestClient.Builder builder, @Value("${provider.url}") String url) {
    this.http = builder.baseUrl(url + "/payments").build();
  }

  Payment open(String xid, long cents) {
    var bill = Map.of("cents", cents);
    return http.put().uri("/{xid}", xid).body(bill).retrieve().body(Payment.class);
  }

  Payment read(String xid) {
    return http.get().uri("/{xid}", xid).retrieve().body(Payment.class);
  }

  Payment closeOrRefund(String xid) {
    return http.delete().uri("/{xid}", xid).retrieve().body(Payment.class);
  }
}
