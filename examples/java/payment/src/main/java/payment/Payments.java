package payment;

import static payment.Shop.PAY;

import java.time.Duration;
import org.springframework.stereotype.Component;
import org.springframework.web.client.HttpClientErrorException.NotFound;
import payment.Provider.Payment;
import trypact.client.Client;
import trypact.participant.Call;
import trypact.participant.External.Effect;
import trypact.participant.Refuse;
import trypact.participant.TryResult;

/** The external handlers, which hold no connection while they wait for the provider. */
@Component
class Payments {
  /** After this many failed refunds of a payment, an operator must repay it in another way. */
  private static final int REFUNDS_MAX = 2;

  private final Provider provider;
  private final Client client;

  Payments(Provider provider, Client client) {
    this.provider = provider;
    this.client = client;
  }

  /** Runs at the checkout, after each webhook, and at each poll. */
  TryResult<Page> pay(Call<Order> call, Effect effect) {
    Page stored = call.tryResult(PAY);
    Payment payment = stored == null ? create(call, effect) : provider.read(stored.id());
    String card = call.payload().card();
    if (payment.status().equals("open") && card != null && !card.isEmpty()) {
      payment = provider.charge(payment.id(), card, effect.branch() + "/charge");
    }
    Page page = new Page(payment.id(), payment.url());
    return switch (payment.status()) {
      case "paid" -> TryResult.of(page);
      case "open" -> TryResult.pending(page);
      case "transferring", "processing" -> {
        client.extend(call.xid(), Duration.ofDays(14));
        yield TryResult.pending(page);
      }
      case "declined" -> throw new Refuse("card_declined");
      default -> throw new Refuse("payment_closed");
    };
  }

  Call.Accepted closeOrRefund(Call<Order> call, Effect effect) {
    Page stored = call.tryResult(PAY);
    // Cancel creates a missing payment and closes it, so that a late Try cannot open it.
    String id = stored == null ? create(call, effect).id() : stored.id();
    Payment payment = provider.read(id);
    return switch (payment.status()) {
      case "open", "transferring" -> {
        provider.close(id); // Fails if the buyer has just paid, and the retry then refunds.
        yield call.ok();
      }
      case "processing" -> call.pending();
      default -> refund(call, effect, payment);
    };
  }

  /** Refunds only a payment that has had a refund, so a forged event moves no money. */
  Call.Accepted refundAgain(Call<String> call, Effect effect) {
    Payment payment;
    try {
      payment = provider.read(call.payload());
    } catch (NotFound _) {
      return call.ok();
    }
    return payment.refunds() > 0 ? refund(call, effect, payment) : call.ok();
  }

  /** Returns all money of a payment, and is pending until the provider has finished that. */
  private Call.Accepted refund(Call<?> call, Effect effect, Payment payment) {
    if (payment.status().equals("paid")) {
      if (payment.refunds() >= REFUNDS_MAX) {
        throw new Refuse("refunds_failed");
      }
      // Each refund needs a new key, because an old key would replay the failed refund.
      payment = provider.refund(payment.id(), effect.branch() + "/refund/" + payment.refunds());
    }
    return payment.status().equals("refunding") ? call.pending() : call.ok();
  }

  private Payment create(Call<Order> call, Effect effect) {
    return provider.create(call.payload().cents(), call.xid(), effect.branch() + "/create");
  }
}
