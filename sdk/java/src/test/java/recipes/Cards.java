package recipes;

import java.io.IOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.participant.Call;
import trypact.participant.Participant;
import trypact.participant.Refuse;

/** The recipe of docs/how-to/payment-providers.md, for tests/sdk/languages/test_provider.py. */
final class Cards {
  private final Provider provider = new Provider();

  record Bill(long cents) {}

  Call.Accepted prepare(Call<Object> call) {
    return call.result(call.xid() + " " + call.branchId());
  }

  Call.Accepted refund(Call<Object> call) throws Exception {
    provider.refund(call.tryResult(String.class));
    return call.ok();
  }

  Call.Accepted charge(Call<Bill> call) throws Exception {
    if (call.payload().cents() <= 0) {
      throw new Refuse("INVALID_AMOUNT");
    }
    if (!provider.charge(call.resultOf("prepare", String.class), call.payload().cents())) {
      throw new Refuse("CARD_DECLINED");
    }
    return call.ok();
  }

  void addActions(Participant cards) {
    cards.saga("cards.prepare", Object.class, this::prepare, this::refund);
    cards.saga("cards.charge", Bill.class, this::charge, Call::ok);
  }

  private static void placeOrder(Client client, String xid, Bill bill) {
    Branch prepare = Branch.saga("cards.prepare", null).shareResult();
    Branch charge = Branch.saga("cards.charge", bill).after("prepare");
    client.transaction("order", xid).execute(prepare, charge);
  }

  /** Adds the recipe, and the actions that only its test needs. */
  void serve(Participant cards, Client client) {
    addActions(cards);
    cards.saga(
        "cards.order",
        Bill.class,
        call -> {
          placeOrder(client, "library-client", call.payload());
          return call.ok();
        },
        Call::ok);
    cards.saga(
        "cards.one_step",
        Bill.class,
        call -> call.result(provider.charge(call.xid(), call.payload().cents())),
        call -> {
          provider.refund(call.xid());
          return call.ok();
        });
  }

  private static final class Provider {
    private final HttpClient http =
        HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    /** Returns false if the provider has declined, and throws if the result is unknown. */
    boolean charge(String key, long cents) throws IOException, InterruptedException {
      int status = post("/charge/" + cents, key);
      if (status != 200 && status != 402) {
        throw new IOException("the provider has answered " + status);
      }
      return status == 200;
    }

    void refund(String key) throws IOException, InterruptedException {
      int status = post("/refund", key);
      if (status != 200) {
        throw new IOException("the provider has answered " + status);
      }
    }

    private int post(String path, String key) throws IOException, InterruptedException {
      var request =
          HttpRequest.newBuilder(URI.create(System.getenv("PROVIDER_URL") + path))
              .header("Payment-Key", key)
              .timeout(Duration.ofSeconds(4))
              .POST(HttpRequest.BodyPublishers.noBody());
      return http.send(request.build(), HttpResponse.BodyHandlers.discarding()).statusCode();
    }
  }
}
