package trypact;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpServer;
import com.zaxxer.hikari.HikariDataSource;
import java.math.BigDecimal;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.util.Objects;
import java.util.UUID;

/** The participant of tests/integration/languages/test_values.py. */
public final class ValuesService {
  public record Values(
      BigDecimal amount,
      long id,
      double rate,
      Instant instant,
      LocalDate due,
      UUID uuid,
      Long tip) {
    public Values {
      Objects.requireNonNull(amount);
      Objects.requireNonNull(instant);
      Objects.requireNonNull(due);
      Objects.requireNonNull(uuid);
    }
  }

  private static Client client;

  private static Call.Accepted relay(Call<Values> call) {
    var echoed = client.transaction("relay").execute(Branch.tcc("python.echo", call.payload()));
    return call.result(echoed.result("echo", Values.class));
  }

  private static void store(Call<Values> call) throws Exception {
    Values v = call.tryResult(Values.class);
    Object[] row = {call.xid(), v.amount, v.id, v.rate, "" + v.instant, v.due, "" + v.uuid, v.tip};
    String sql = "INSERT INTO seen VALUES (?, ?, ?, ?, ?, ?, ?, ?)";
    try (var insert = call.connection().prepareStatement(sql)) {
      for (int i = 0; i < row.length; i++) {
        insert.setObject(i + 1, row[i]);
      }
      insert.execute();
    }
  }

  public static void main(String[] arguments) throws Exception {
    client = new Client(arguments[0], null, Duration.ofSeconds(60));
    var pool = new HikariDataSource();
    pool.setJdbcUrl("jdbc:" + System.getenv("DATABASE_URL"));
    var participant = new Participant(Transactions.jdbc(pool));
    participant.tcc(
        "library.store",
        Values.class,
        ValuesService::relay,
        ValuesService::store,
        ValuesService::store);
    var address = new InetSocketAddress("127.0.0.1", Integer.parseInt(System.getenv("PORT")));
    System.setProperty("sun.net.httpserver.nodelay", "true");
    var server = HttpServer.create(address, 0);
    server.createContext(
        "/",
        exchange -> {
          var answer =
              participant.handle(exchange.getRequestHeaders()::getFirst, exchange.getRequestBody());
          byte[] body = answer.body().getBytes(UTF_8);
          answer.headers().forEach(exchange.getResponseHeaders()::set);
          exchange.sendResponseHeaders(answer.status(), body.length);
          exchange.getResponseBody().write(body);
          exchange.close();
        });
    server.start();
    System.out.println("listening on " + address);
  }
}
