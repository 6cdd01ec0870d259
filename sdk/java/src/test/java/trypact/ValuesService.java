package trypact;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.sun.net.httpserver.HttpServer;
import com.zaxxer.hikari.HikariDataSource;
import java.math.BigDecimal;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.util.HexFormat;
import java.util.List;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.Executors;

/** The participant of test_values.py and test_shared_results.py in tests/integration/languages. */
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

  public record Booking(BigDecimal amount, long id, String text) {}

  private static Client client;

  private static Call.Accepted relay(Call<Values> call) {
    var echoed = client.transaction("relay").execute(Branch.tcc("python.echo", call.payload()));
    return call.result(echoed.result("echo", Values.class));
  }

  private static Call.Accepted store(Call<Values> call) throws Exception {
    Values v = call.tryResult(Values.class);
    Object[] row = {call.xid(), v.amount, v.id, v.rate, "" + v.instant, v.due, "" + v.uuid, v.tip};
    insert(call, "INSERT INTO seen VALUES (?, ?, ?, ?, ?, ?, ?, ?)", row);
    return call.ok();
  }

  private static Call.Accepted read(Call<String[]> call) throws Exception {
    for (String step : call.payload()) {
      if (call.field("decision").asText().equals("cancel") && !call.hasResultOf(step)) {
        continue;
      }
      Booking b = call.resultOf(step, Booking.class);
      String text = HexFormat.of().formatHex(b.text.getBytes(UTF_8));
      Object[] row = {call.xid(), call.field("operation").asText(), step, b.amount, b.id, text};
      insert(call, "INSERT INTO received VALUES (?, ?, ?, ?, ?, ?)", row);
    }
    return call.ok();
  }

  private static Call.Accepted initiate(Call<Booking> call) {
    Branch echo = Branch.saga("python.echo", call.payload()).shareResult();
    Branch read = Branch.saga("library.read", List.of("echo")).with("after", List.of("echo"));
    client.transaction("trip", "one-shot").execute(echo, read);
    try (var tx = client.transaction("trip", "interactive")) {
      tx.add(echo, Object.class);
      tx.add(read, Object.class);
      tx.commit();
    }
    return call.ok();
  }

  private static void insert(Call<?> call, String sql, Object[] row) throws Exception {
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
    Handler<String[]> read = ValuesService::read;
    participant.tcc("library.read", String[].class, ValuesService::read, read, read);
    participant.saga("library.read", String[].class, ValuesService::read, read);
    participant.message("library.read", String[].class, read);
    participant.message("library.initiate", Booking.class, ValuesService::initiate);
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
    server.setExecutor(Executors.newCachedThreadPool());
    server.start();
    System.out.println("listening on " + address);
  }
}
