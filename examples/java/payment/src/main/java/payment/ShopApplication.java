package payment;

import static payment.Shop.HOLD;
import static payment.Shop.PAY;
import static payment.Shop.PLACE;
import static payment.Shop.REFUND_AGAIN;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import trypact.participant.RateLimit;
import trypact.spring.ParticipantConfigurer;

/**
 * The service {@code shop} takes orders that are paid later, on the page of a payment provider.
 * docs/how-to/payment-providers.md explains the program, and shows how to run it.
 */
@SpringBootApplication
public class ShopApplication {
  public static void main(String[] arguments) {
    SpringApplication.run(ShopApplication.class, arguments);
  }

  @Bean
  ParticipantConfigurer addActions(Actions actions, Payments payments) {
    return shop -> {
      shop.tcc(HOLD, actions::hold, actions::sell, actions::release);
      shop.tcc(PLACE, actions::insertOrder, actions::markPaid, actions::markCancelled);
      shop.external().saga(PAY, payments::pay, payments::closeOrRefund);
      shop.external().message(REFUND_AGAIN, payments::refundAgain);
      // The limit is 80% of the provider's 100 requests a second. A Cancel sends up to three.
      RateLimit rate = RateLimit.of("provider", 80).requests(3);
      shop.rateLimit(PAY, rate).rateLimit(REFUND_AGAIN, rate);
    };
  }
}
