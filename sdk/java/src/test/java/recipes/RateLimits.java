package recipes;

import static trypact.client.Action.messageAction;
import static trypact.client.Action.sagaAction;

import com.zaxxer.hikari.HikariDataSource;
import java.time.Duration;
import org.springframework.http.HttpStatus;
import org.springframework.http.client.SimpleClientHttpRequestFactory;
import org.springframework.web.client.HttpClientErrorException.TooManyRequests;
import org.springframework.web.client.RestClient;
import trypact.client.Client;
import trypact.client.MessageAction;
import trypact.client.SagaAction;
import trypact.participant.Call;
import trypact.participant.External.Effect;
import trypact.participant.LocalTransactions;
import trypact.participant.Participant;
import trypact.participant.RateLimit;
import trypact.participant.RateLimited;
import trypact.participant.TryResult;

/** The service of tests/sdk/languages/rate_limits.py. */
public final class RateLimits {
  static final SagaAction<String, Void> PAY = sagaAction("java.pay", String.class);
  static final MessageAction<String> REFUND = messageAction("java.refund", String.class);
  static final SagaAction<String, Void> CHARGE = sagaAction("java.charge", String.class);
  static final MessageAction<String> NOTIFY = messageAction("java.notify", String.class);

  private final RestClient provider =
      RestClient.builder()
          .baseUrl(System.getenv("PROVIDER_URL"))
          .requestFactory(new SimpleClientHttpRequestFactory())
          .build();

  private TryResult<Void> request(String endpoint, Call<String> call) {
    var sent = provider.post().uri("/{endpoint}/{order}", endpoint, call.payload());
    boolean isPending = sent.retrieve().toBodilessEntity().getStatusCode() == HttpStatus.ACCEPTED;
    return isPending ? TryResult.pending(null) : TryResult.of(null);
  }

  private Call.Accepted cancel(Call<String> call, Effect effect) {
    request("cancel", call);
    return call.ok();
  }

  private Call.Accepted refund(Call<String> call, Effect effect) {
    request("read", call);
    request("refund", call);
    return call.ok();
  }

  private Call.Accepted notifyBuyer(Call<String> call, Effect effect) {
    try {
      request("notify", call);
      return call.ok();
    } catch (TooManyRequests rejected) {
      throw new RateLimited(Duration.ofSeconds(1));
    }
  }

  private void addActions(Participant payments) {
    payments.external().saga(PAY, (call, _) -> request("pay", call), this::cancel);
    payments.external().message(REFUND, this::refund);
    payments.external().saga(CHARGE, (call, _) -> request("charge", call), this::cancel);
    payments.external().message(NOTIFY, this::notifyBuyer);

    RateLimit psp = RateLimit.of("psp", 8);
    payments.rateLimit(PAY, psp).rateLimit(REFUND, psp.requests(2));
  }

  public static void main(String[] arguments) throws InterruptedException {
    var pool = new HikariDataSource();
    pool.setJdbcUrl(System.getProperty("database"));
    pool.setMaximumPoolSize(4);
    var payments = new Participant(new Client(), LocalTransactions.jdbc(pool));
    new RateLimits().addActions(payments);
    try (var _ = payments.start()) {
      System.out.println("the service is ready");
      Thread.currentThread().join();
    }
  }
}
