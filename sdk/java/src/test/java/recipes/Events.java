package recipes;

import static java.nio.charset.StandardCharsets.UTF_8;
import static trypact.client.Action.messageAction;
import static trypact.client.Action.tccAction;

import com.fasterxml.jackson.databind.JsonNode;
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
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.Locale;
import java.util.Set;
import java.util.concurrent.Executors;
import javax.sql.DataSource;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionTemplate;
import trypact.client.Client;
import trypact.client.MessageAction;
import trypact.client.OutcomeUnknown;
import trypact.client.RequestRefused;
import trypact.client.TccAction;
import trypact.client.Topic;
import trypact.client.TrypactException;
import trypact.participant.Call;
import trypact.participant.External.Effect;
import trypact.participant.Participant;
import trypact.spring.EventPublisher;
import trypact.spring.SpringTransactions;
import trypact.spring.TransactionGuard;

/** The recipes of docs/how-to/reliable-events.md, for tests/sdk/languages/test_events.py. */
public final class Events {
  record Change(String order, String status) {}

  static final Topic<Change> STATUS = new Topic<>("order.status", Change.class);
  static final MessageAction<Change> UPDATE = messageAction("loyalty.update", Change.class);

  static final Topic<Change> EXPORTED = new Topic<>("order.exported", Change.class);
  static final MessageAction<Change> FORWARD = messageAction("loyalty.forward", Change.class);
  static final TccAction<Change, Void> PAY = tccAction("loyalty.pay", Change.class);

  private static final Logger log = LoggerFactory.getLogger(Events.class);
  private static final ObjectMapper JSON = new ObjectMapper();

  private final Client client = Client.builder().requestTimeout(Duration.ofSeconds(2)).build();
  private final Broker broker = new Broker();
  private final DataSource pool;
  private final JdbcTemplate jdbc;
  private final EventPublisher events;

  private Events(DataSource pool) {
    this.pool = pool;
    jdbc = new JdbcTemplate(pool);
    events = new EventPublisher(client, pool);
  }

  @Transactional
  public void changeStatus(Change change) {
    events.publish(STATUS, change.order(), change);
    jdbc.update("UPDATE orders SET status = ? WHERE id = ?", change.status(), change.order());
  }

  Call.Accepted track(Call<Change> call) {
    Change change = call.payload();
    var insert = "INSERT INTO history (subscriber, order_id, status) VALUES ('loyalty', ?, ?)";
    jdbc.update(insert, change.order(), change.status());
    return call.ok();
  }

  Call.Accepted confirm(Call<Change> call) {
    changeStatus(call.payload());
    return call.ok();
  }

  Call.Accepted forward(Call<Change> call, Effect effect) throws Exception {
    broker.publish(effect.key(), call.payload());
    return call.ok();
  }

  void addActions(Participant participant) {
    participant.message(UPDATE, this::track).subscribe(UPDATE, STATUS);
    participant.external().message(FORWARD, this::forward);
    participant.subscribe(FORWARD, EXPORTED);
    participant.tcc(PAY, Call::ok, this::confirm, Call::ok);
  }

  Verdict consume(String messageId, Change change) {
    try {
      client.transaction("track", "loyalty:" + messageId).execute(UPDATE.with(change));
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

  private String publish(JsonNode request) throws SQLException {
    try (Connection connection = pool.getConnection()) {
      connection.setAutoCommit(request.path("autocommit").asBoolean());
      String topic = request.path("topic").textValue();
      String key = request.path("key").textValue();
      trypact.participant.Events.publish(connection, topic, key, request.get("payload"));
      connection.commit();
      return "published";
    }
  }

  private interface Route {
    /** Returns the response to a request. The query is null if the URL has none. */
    String answer(String query, JsonNode body) throws Exception;
  }

  private static void route(HttpServer server, String path, Route route) {
    server.createContext(
        path,
        exchange -> {
          String answer;
          try {
            JsonNode body = JSON.readTree(exchange.getRequestBody());
            answer = route.answer(exchange.getRequestURI().getQuery(), body);
          } catch (Exception error) {
            answer = error.toString();
          }
          exchange.sendResponseHeaders(200, 0);
          exchange.getResponseBody().write(answer.getBytes(UTF_8));
          exchange.close();
        });
  }

  private void addRoutes(HttpServer server, TransactionTemplate transactions) {
    route(server, "/publish", (_, body) -> publish(body));
    route(
        server,
        "/change",
        (_, body) -> {
          Change change = JSON.treeToValue(body, Change.class);
          transactions.executeWithoutResult(_ -> changeStatus(change));
          return "changed";
        });
    route(
        server,
        "/consume",
        (query, body) -> {
          Verdict verdict = consume(query.split("=", 2)[1], JSON.treeToValue(body, Change.class));
          return verdict.name().toLowerCase(Locale.ROOT);
        });
  }

  public static void main(String[] arguments) throws IOException {
    System.setProperty("sun.net.httpserver.nodelay", "true");
    var pool = new HikariDataSource();
    pool.setJdbcUrl(System.getProperty("database"));
    pool.setMaximumPoolSize(8);
    var service = new Events(pool);
    var manager = TransactionGuard.of(new DataSourceTransactionManager(pool));
    var participant = new Participant(service.client, new SpringTransactions(manager, pool));
    service.addActions(participant);
    Runtime.getRuntime().addShutdownHook(new Thread(participant.start()::close));

    int port = Integer.parseInt(System.getenv("PORT"));
    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", port), 0);
    server.setExecutor(Executors.newCachedThreadPool());
    service.addRoutes(server, new TransactionTemplate(manager));
    server.start();
    System.out.println("listening on " + port);
  }
}
