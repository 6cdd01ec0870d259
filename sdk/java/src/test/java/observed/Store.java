package observed;

import java.util.List;
import org.apache.commons.logging.Log;
import org.apache.commons.logging.LogFactory;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.participant.Call;
import trypact.participant.Handler;
import trypact.spring.ParticipantConfigurer;

/** The application of test_java_observations.py. Its handlers have no tracing code. */
@SpringBootApplication
public class Store {
  static final Log LOG = LogFactory.getLog(Store.class);

  /** The Try refuses if {@code then} is "refuse", fails for "raise", and is pending for "wait". */
  public record Line(String sku, String then) {}

  private final JdbcTemplate db;

  Store(JdbcTemplate db) {
    this.db = db;
  }

  /** Buys the skus in the arguments, for a test without a web server. */
  public static void main(String[] skus) {
    Client client = SpringApplication.run(Store.class).getBean(Client.class);
    for (String sku : skus) {
      client.transaction("order").execute(Branch.tcc("store.reserve", new Line(sku, "")));
    }
    LOG.info("the store is ready");
  }

  @Bean
  ParticipantConfigurer actions() {
    return participant ->
        participant.tcc(
            "store.reserve",
            Line.class,
            Handler.batch(this::holdAll),
            call -> update(call, "confirm", "held = held - 2"),
            call -> update(call, "cancel", "free = free + 2, held = held - 2"));
  }

  private List<Call.Answer> holdAll(List<Call<Line>> calls) {
    return calls.stream().map(this::hold).toList();
  }

  private Call.Answer hold(Call<Line> call) {
    return switch (call.payload().then()) {
      case "refuse" -> call.refuse("SOLD_OUT");
      case "wait" -> call.pending();
      case "raise" -> throw new ArithmeticException("a bug");
      default -> update(call, "try", "free = free - 2, held = held + 2");
    };
  }

  private Call.Accepted update(Call<Line> call, String operation, String change) {
    LOG.info(operation + " of " + call.payload().sku());
    db.update("UPDATE stock SET " + change + " WHERE sku = ?", call.payload().sku());
    return call.ok();
  }
}
