package recipes;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.sun.net.httpserver.HttpServer;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.time.Duration;
import java.util.Locale;
import java.util.Set;
import java.util.concurrent.Executors;
import java.util.function.BiFunction;
import javax.sql.DataSource;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.client.OutcomeUnknown;
import trypact.client.RequestRefused;
import trypact.client.TrypactException;
import trypact.participant.Call;
import trypact.participant.Participant;
import trypact.participant.Refuse;
import trypact.participant.RetryLater;
import trypact.spring.SpringTransactions;
import trypact.spring.TransactionGuard;

/** The recipes of docs/how-to/reliable-events.md, for tests/sdk/languages/test_events.py. */
public final class Events {
  private static final Logger log = LoggerFactory.getLogger(Events.class);
  private static final ObjectMapper JSON = new ObjectMapper();

  private final Client client = Client.builder().requestTimeout(Duration.ofSeconds(2)).build();
  private final Broker broker = new Broker();
  private final JdbcTemplate jdbc;

  private Events(DataSource pool) {
    jdbc = new JdbcTemplate(pool);
  }

  record Change(String order, String status, int version) {}

  Call.Accepted setStatus(Call<Change> call) {
    Change change = call.payload();
    var update = "UPDATE orders SET status = ?, version = version + 1 WHERE id = ? AND version = ?";
    if (jdbc.update(update, change.status(), change.order(), change.version() - 1) == 0) {
      throw new Refuse("STALE_VERSION");
    }
    return call.ok();
  }

  void changeStatus(Change change, String receiver) {
    String xid = client.attempt(change.order() + "-" + change.status() + "-" + change.version());
    client
        .transaction("status", xid)
        .execute(Branch.pivot("orders.set_status", change), Branch.message(receiver, change));
  }

  Call.Accepted track(Call<Change> call) {
    Change change = call.payload();
    var query = "SELECT coalesce(max(version), 0) FROM history WHERE order_id = ?";
    if (change.version() > jdbc.queryForObject(query, Integer.class, change.order()) + 1) {
      throw new RetryLater(Duration.ofSeconds(5));
    }
    var insert = "INSERT INTO history (order_id, status, version) VALUES (?, ?, ?)";
    jdbc.update(insert, change.order(), change.status(), change.version());
    return call.ok();
  }

  Call.Accepted publish(Call<Change> call) throws Exception {
    Change change = call.payload();
    broker.publish("orders:" + change.order() + ":" + change.version(), change);
    return call.ok();
  }

  Verdict consume(String messageId, Change change) {
    try {
      Branch update = Branch.message("tracking.update", change);
      client.transaction("track", "tracking:" + messageId).execute(update);
      return Verdict.ACKNOWLEDGE;
    } catch (TrypactException | OutcomeUnknown error) {
      log.warn("cannot consume {}", messageId, error);
      var permanent = Set.of("INVALID_ARGUMENT", "LIMIT_EXCEEDED", "XID_CONFLICT");
      boolean isPermanent = error instanceof RequestRefused r && permanent.contains(r.code());
      return isPermanent ? Verdict.DEAD_LETTER : Verdict.REQUEUE;
    }
  }

  enum Verdict {
    ACKNOWLEDGE,
    REQUEUE,
    DEAD_LETTER
  }

  private static final class Broker {
    private final HttpClient http =
        HttpClient.newBuilder().version(HttpClient.Version.HTTP_1_1).build();

    void publish(String id, Change change) throws IOException, InterruptedException {
      var url = URI.create(System.getenv("BROKER_URL") + "?id=" + URLEncoder.encode(id, UTF_8));
      var body = HttpRequest.BodyPublishers.ofString(JSON.writeValueAsString(change));
      var request = HttpRequest.newBuilder(url).POST(body).build();
      int status = http.send(request, HttpResponse.BodyHandlers.discarding()).statusCode();
      if (status != 200) {
        throw new IOException("the broker has answered " + status);
      }
    }
  }

  /** Adds a route whose function gets the value of the only query parameter, and the body. */
  private static void route(
      HttpServer server, String path, BiFunction<String, Change, String> handle) {
    server.createContext(
        path,
        exchange -> {
          String parameter = exchange.getRequestURI().getQuery().split("=", 2)[1];
          String answer;
          try {
            Change change = JSON.readValue(exchange.getRequestBody(), Change.class);
            answer = handle.apply(parameter, change);
          } catch (TrypactException | OutcomeUnknown error) {
            answer = error.toString();
          }
          exchange.sendResponseHeaders(200, 0);
          exchange.getResponseBody().write(answer.getBytes(UTF_8));
          exchange.close();
        });
  }

  private void serve(HttpServer server, Participant orders, Participant tracking) {
    orders.localPivot("orders.set_status", Change.class, this::setStatus);
    orders.message("orders.publish", Change.class, this::publish);
    tracking.message("tracking.update", Change.class, this::track);
    Shop.mount(server, "orders", orders);
    Shop.mount(server, "tracking", tracking);
    route(
        server,
        "/change",
        (receiver, change) -> {
          changeStatus(change, receiver);
          return "changed";
        });
    route(server, "/consume", (id, change) -> consume(id, change).name().toLowerCase(Locale.ROOT));
  }

  public static void main(String[] arguments) throws IOException {
    System.setProperty("sun.net.httpserver.nodelay", "true");
    var pool = new HikariDataSource();
    pool.setJdbcUrl(System.getProperty("database"));
    var events = new Events(pool);
    var manager = TransactionGuard.of(new DataSourceTransactionManager(pool));
    var transactions = new SpringTransactions(manager, pool);
    int port = Integer.parseInt(System.getenv("PORT"));
    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", port), 0);
    server.setExecutor(Executors.newCachedThreadPool());
    events.serve(
        server,
        new Participant(events.client, transactions),
        new Participant(events.client, transactions));
    server.start();
    System.out.println("listening on " + port);
  }
}
