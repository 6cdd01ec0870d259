package payment;

import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RestController;
import trypact.Operation;
import trypact.participant.CompletionTooEarly;
import trypact.participant.Key;
import trypact.participant.NotPending;
import trypact.participant.Participant;

@RestController
class WebhookController {
  private final Participant shop;
  private final Provider provider;

  WebhookController(Participant shop, Provider provider) {
    this.shop = shop;
    this.provider = provider;
  }

  @PostMapping("/webhook/{xid}")
  ResponseEntity<Void> webhook(@PathVariable String xid) throws Exception {
    Key key = new Key(xid, "paid", Operation.TRY);
    try {
      // Anyone can call this route, so only the provider's own answer counts.
      switch (provider.read(xid).status()) {
        case "paid" -> shop.complete(key, null, connection -> true);
        case "declined" -> shop.refuse(key, "card_declined");
        default -> {}
      }
    } catch (CompletionTooEarly early) {
      return ResponseEntity.status(503).build();
    } catch (NotPending ended) {
      // It is a duplicate, or the Cancel of `open` refunds the payment.
    }
    return ResponseEntity.noContent().build();
  }
}
