package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.zaxxer.hikari.HikariDataSource;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import trypact.client.Client;

/** A database of TRYPACT_TEST_DATABASES, which has the fence, with a pool of one connection. */
public final class Database {
  public static final String VARIABLE = "TRYPACT_TEST_DATABASES";
  public static final String SECRET = "whsec_dGhlIHNlY3JldCBvZiB0aGUgdGVzdHM=";
  public static final Client UNREACHABLE =
      Client.builder().url("http://127.0.0.1:1").requestTimeout(Duration.ZERO).build();
  private static List<Database> all;
  public final HikariDataSource pool = new HikariDataSource();
  public final String url;

  private Database(String url) {
    this.url = url;
    pool.setJdbcUrl(url);
    pool.setMaximumPoolSize(1);
    query("CREATE TABLE IF NOT EXISTS effect (id VARCHAR(64) PRIMARY KEY, xid VARCHAR(64))");
  }

  public static synchronized List<Database> all() {
    if (all == null) {
      all = of(VARIABLE);
    }
    return all;
  }

  public static List<Database> of(String variable) {
    return Arrays.stream(System.getenv(variable).split(" ")).map(Database::new).toList();
  }

  public boolean isPostgres() {
    return url.startsWith("jdbc:postgresql");
  }

  public Connection connect() throws SQLException {
    return DriverManager.getConnection(url);
  }

  /** Runs a statement outside of the pool, so that it reads only committed rows. */
  public String query(String sql) {
    try (Connection connection = connect()) {
      return query(connection, sql);
    } catch (SQLException error) {
      throw new IllegalStateException(error);
    }
  }

  public static String query(Connection connection, String sql) throws SQLException {
    try (var statement = connection.createStatement()) {
      var rows = statement.execute(sql) ? statement.getResultSet() : null;
      return rows != null && rows.next() ? rows.getString(1) : null;
    }
  }

  public static boolean write(Connection connection, String xid) throws SQLException {
    query(connection, "INSERT INTO effect VALUES ('" + id() + "', '" + xid + "')");
    return true;
  }

  public static Call.Accepted write(Call<?> call) throws SQLException {
    write(call.connection(), call.xid());
    return call.ok();
  }

  /** Returns the number of effects and the status of the fence row, such as "1 TRIED". */
  public String state(String xid) {
    String where = " WHERE xid = '" + xid + "'";
    return query("SELECT count(*) FROM effect" + where)
        + " "
        + query("SELECT status FROM trypact_fence" + where);
  }

  /** Returns a participant whose reports are lost. */
  public static Participant participant(LocalTransactions transactions) {
    return new Participant(UNREACHABLE, transactions).signingSecret(SECRET);
  }

  public static <P> Handler<P> accepting(Work<Call<P>> handler) {
    return call -> {
      handler.run(call);
      return call.ok();
    };
  }

  public static String id() {
    return UUID.randomUUID().toString();
  }

  public static byte[] body(String xid, String kind, String operation, String payload) {
    return """
    {"xid": "%s", "branch_id": "b", "action": "a.b", "kind": "%s", "operation": "%s",
     "attempt": 1, "not_after": null, "metadata": {}, "payload": %s}\
    """
        .formatted(xid, kind, operation, payload)
        .getBytes(UTF_8);
  }

  /** Adds a call timeout, with which a lock wait lasts 4 s instead of 1 s. */
  public static byte[] withLongTimeout(byte[] body) {
    return new String(body, UTF_8).replaceFirst("\\{", "{\"timeout_ms\": 10000, ").getBytes(UTF_8);
  }

  public static Participant.Response send(Participant participant, byte[] body) throws IOException {
    return participant.handle(signedHeaders(body)::get, new ByteArrayInputStream(body));
  }

  public static Map<String, String> signedHeaders(byte[] body) {
    String now = Long.toString(Instant.now().getEpochSecond());
    String signature = "v1,b2xk " + Signatures.sign(Signatures.keyOf(SECRET), "id", now, body);
    return Map.of("webhook-id", "id", "webhook-timestamp", now, "webhook-signature", signature);
  }

  /** Sends a signed call of a tcc branch; returns status and body, without spaces and exception. */
  public static String call(Participant participant, String xid, String operation, String payload)
      throws IOException {
    return describe(send(participant, body(xid, "tcc", operation, payload)));
  }

  public static String describe(Participant.Response response) {
    String body = response.body().replaceFirst(",\"exception\":.*", "}");
    return response.status() + " " + body.replace(" ", "").replace('"', '\'');
  }

  @Override
  public String toString() {
    return url;
  }
}
