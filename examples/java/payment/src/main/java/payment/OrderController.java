package payment;

import static payment.Shop.HOLD;
import static payment.Shop.PAY;
import static payment.Shop.PLACE;
import static trypact.client.Client.xidOf;

import java.time.Duration;
import java.util.Collections;
import java.util.Map;
import org.springframework.http.HttpStatus;
import org.springframework.web.bind.annotation.DeleteMapping;
import org.springframework.web.bind.annotation.PathVariable;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.PutMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import trypact.Decision;
import trypact.client.Client;
import trypact.client.Outcome;

@RestController
class OrderController {
  private static final long PRICE_CENTS = 1200;

  record Cart(String item, String card) {}

  private final Client client;

  OrderController(Client client) {
    this.client = client;
  }

  /** A real shop takes the buyer from the session, so that a key names only the buyer's orders. */
  @PutMapping("/orders/{number}")
  Map<String, ?> place(
      @RequestHeader long buyer, @PathVariable long number, @RequestBody Cart cart) {
    Order order = new Order(cart.item(), PRICE_CENTS, cart.card());
    Duration retryFor = Duration.ofSeconds(10);
    Outcome outcome =
        client
            .transaction("order")
            .key("order", buyer, number)
            .timeout(Duration.ofMinutes(30))
            .start(
                HOLD.with(order).retryFor(retryFor),
                PLACE.with(order).follows(HOLD).retryFor(retryFor),
                PAY.with(order).follows(PLACE).retryFor(retryFor).shareResult());
    if (outcome.decision() == Decision.CONFIRM) {
      return Map.of("paid", true);
    }
    return Collections.singletonMap("pay_at", PAY.provisional(outcome).url());
  }

  @PostMapping("/orders/{number}/extend")
  @ResponseStatus(HttpStatus.NO_CONTENT)
  void extend(@RequestHeader long buyer, @PathVariable long number) {
    client.extend(xidOf("order", buyer, number), Duration.ofHours(2));
  }

  @DeleteMapping("/orders/{number}")
  @ResponseStatus(HttpStatus.NO_CONTENT)
  void withdraw(@RequestHeader long buyer, @PathVariable long number) {
    client.cancel(xidOf("order", buyer, number), "withdrawn");
  }
}
