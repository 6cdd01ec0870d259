package payment;

import static payment.Shop.PAY;
import static payment.Shop.REFUND_AGAIN;

import java.util.Map;
import org.springframework.http.HttpStatus;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import trypact.client.Client;

@RestController
class WebhookController {
  record Event(String id, String type, String refund, Map<String, String> metadata) {
    boolean isFailedRefund() {
      return "refund.failed".equals(type) && id != null && id.matches("\\w{1,64}");
    }
  }

  private final Client client;

  WebhookController(Client client) {
    this.client = client;
  }

  /** A forged event is harmless, because only the handlers read the payment's status. */
  @PostMapping("/webhook")
  @ResponseStatus(HttpStatus.NO_CONTENT)
  void webhook(@RequestBody Event event) {
    if (event.metadata() != null && event.metadata().get("xid") != null) {
      if (event.isFailedRefund()) {
        client
            .transaction("refund")
            .key("refund", event.refund())
            .start(REFUND_AGAIN.with(event.id()));
      }
      PAY.wake(client, event.metadata().get("xid"));
    }
  }
}
