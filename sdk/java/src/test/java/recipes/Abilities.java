package recipes;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.fasterxml.jackson.annotation.JsonAlias;
import com.fasterxml.jackson.databind.JsonNode;
import com.zaxxer.hikari.HikariDataSource;
import java.io.IOException;
import java.math.BigDecimal;
import java.net.InetSocketAddress;
import java.net.URI;
import java.sql.Timestamp;
import java.time.Duration;
import java.time.Instant;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.time.OffsetDateTime;
import java.time.temporal.Temporal;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collections;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import trypact.Decision;
import trypact.Operation;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.participant.Call;
import trypact.participant.Handler;
import trypact.participant.Key;
import trypact.participant.LocalTransactions;
import trypact.participant.Participant;
import trypact.participant.ParticipantServer;
import trypact.participant.Refuse;
import trypact.participant.RetryLater;

/** The service of tests/sdk/languages/abilities/participants.py. */
public final class Abilities {
  public static class Order {
    public long cents;
    public String sql = "";
    public String on = "try";
    public String then = "";
    public Integer times = Integer.MAX_VALUE;
  }

  public static class Added {
    public long cents;
    public Long tip = 0L;
    public long fee = 1;
  }

  public record Stay(@JsonAlias("from") String arrival) {
    public List<String> getNights() {
      return List.of(arrival);
    }
  }

  public static class Ticket {
    public Map<UUID, Integer> seats = Map.of(UUID.randomUUID(), 1);
  }

  public static class Generated {
    public List<Ticket> tickets = List.of();
    public List<Stay> stays = List.of();
    public String pend = "";
    public UUID id = UUID.randomUUID();
    public Long second = Instant.now().getEpochSecond();

    public long getNanos() {
      return System.nanoTime();
    }
  }

  public static class Renamed {
    public long amount;
  }

  public record DecimalField(BigDecimal value, String table) {
    public DecimalField {
      Objects.requireNonNull(value);
    }
  }

  public record IntegerField(long value, String table) {}

  public record OptionalField(Long value, String table) {}

  public record FloatField(double value, String table) {}

  public record BooleanField(boolean value, String table) {}

  public record StringField(String value, String table) {
    public StringField {
      Objects.requireNonNull(value);
    }
  }

  public record UuidField(UUID value, String table) {
    public UuidField {
      Objects.requireNonNull(value);
    }
  }

  public record DateField(LocalDate value, String table) {
    public DateField {
      Objects.requireNonNull(value);
    }
  }

  public record InstantField(OffsetDateTime value, String table) {
    public InstantField {
      Objects.requireNonNull(value);
    }
  }

  public record LocalField(LocalDateTime value, String table) {
    public LocalField {
      Objects.requireNonNull(value);
    }
  }

  public record ResultField(JsonNode value, String table) {}

  public record Read(Object value, Object table) {}

  public record Booking(BigDecimal amount, long id, String text) {}

  private static final Map<String, Integer> RUNS_BY_XID = new ConcurrentHashMap<>();
  private static Client client;

  private static Call.Accepted work(Call<Order> call, int attempt) throws Exception {
    Order order = call.payload();
    write(call, order.cents);
    var context = Arrays.asList(call.metadata().get("note"), call.traceParent());
    var done = call.result(Map.of("cents", order.cents, "context", context));
    if (call.operation() != Operation.of(order.on) || order.times < attempt) {
      return done;
    }
    if (!order.sql.isEmpty()) {
      try (var statement = call.connection().createStatement()) {
        statement.execute(order.sql);
      }
    }
    switch (order.then) {
      case "refuse" -> throw new Refuse("DECLINED");
      case "raise" -> throw new ArithmeticException("a private text");
      case "misuse" -> Integer.parseInt("a private text");
      case "crash" -> throw new StackOverflowError("a private text");
      case "later" -> throw new RetryLater(Duration.ofSeconds(1));
      case "sleep" -> Thread.sleep(600);
      case "false" -> call.result(false);
      case "pend" -> call.pending();
      case "pend with its run" -> {
        write(call, call.key().runNumber());
        call.pending();
      }
      case "expire" -> call.expiresAt(Instant.now().plusSeconds(1));
      default -> {}
    }
    return done;
  }

  private static Call.Accepted save(Call<Order> call) throws Exception {
    try {
      return work(call, RUNS_BY_XID.merge(call.xid(), 1, Integer::sum));
    } finally {
      call.payload().cents++;
    }
  }

  private static Call.Accepted place(Call<Order> call) {
    Order order = call.payload();
    client
        .transaction("order", "placed")
        .execute(
            Branch.message("library.work", order),
            Branch.tcc("library.work", order),
            Branch.tcc("library.work", order),
            Branch.saga("library.work", order).id("step"),
            Branch.pivot("library.save", order).id("order").after("work-3", "step"),
            Branch.tcc("library.work", order).id("work-3"));
    return call.ok();
  }

  /** Stores the value of one of the records above, and returns it as the driver reads it. */
  private static <P> Call.Accepted store(Call<P> call, Class<P> type) throws Exception {
    P field = call.payload();
    if (call.operation() == Operation.TRY) {
      var echoed = client.transaction("relay").execute(Branch.saga("python.echo", field));
      field = echoed.result("echo", type);
    } else {
      field = call.tryResult(type);
    }
    Object value = type.getMethod("value").invoke(field);
    Object table = type.getMethod("table").invoke(field);
    insert(call, "" + table, call.xid(), call.operation().wireName(), asParameter(value));
    // MariaDB's driver would shift a local time that the zone of the process skips.
    boolean isLocal = value instanceof LocalDateTime;
    String column = isLocal ? "REPLACE(CONCAT(value, ''), ' ', 'T')" : "value";
    String sql = "SELECT " + column + " FROM " + table + " WHERE xid = '" + call.xid() + "'";
    try (var select = call.connection().prepareStatement(sql);
        var rows = select.executeQuery()) {
      rows.next();
      // The default would be a java.sql.Timestamp.
      boolean isTyped = value instanceof Temporal && !isLocal;
      Object read = isTyped ? rows.getObject(1, value.getClass()) : rows.getObject(1);
      return call.result(new Read(read, table));
    }
  }

  private static Object asParameter(Object value) {
    // MySQL's driver would shift an OffsetDateTime in the hour that the process's zone repeats.
    if (value instanceof OffsetDateTime instant) {
      return Timestamp.from(instant.toInstant());
    }
    return value instanceof UUID ? value.toString() : value;
  }

  private static Call.Accepted storeResult(Call<ResultField> call) throws Exception {
    if (call.operation() == Operation.TRY) {
      return call.result(call.payload().value);
    }
    String json = "" + call.tryResult(JsonNode.class);
    return insert(call, call.payload().table, call.xid(), call.operation().wireName(), json);
  }

  private static <P> void serveStore(Participant library, String name, Class<P> type) {
    serve(library, "store_" + name, type, call -> store(call, type));
  }

  private static Call.Accepted read(Call<String[]> call) throws Exception {
    if (call.branchId().equals("order") && call.operation() == Operation.TRY) {
      return call.ok();
    }
    for (String step : call.payload()) {
      if (call.decision() == Decision.CANCEL && !call.hasResultOf(step)) {
        continue;
      }
      Booking b = call.resultOf(step, Booking.class);
      String text = HexFormat.of().formatHex(b.text.getBytes(UTF_8));
      insert(call, "received", call.xid(), call.operation().wireName(), step, b.amount, b.id, text);
    }
    return call.ok();
  }

  private static Call.Accepted initiate(Call<Booking> call) {
    Branch echo = Branch.saga("python.echo", call.payload()).shareResult();
    Branch read = Branch.saga("library.read", List.of("echo")).after("echo");
    client.transaction("trip", "one-shot").execute(echo, read);
    try (var tx = client.transaction("trip", "interactive")) {
      tx.add(echo, Object.class);
      tx.add(read, Object.class);
      tx.commit();
    }
    return call.ok();
  }

  private static Call.Accepted write(Call<?> call, long cents) throws Exception {
    return insert(call, "effects", call.xid(), call.operation().wireName(), "", cents);
  }

  private static Call.Accepted insert(Call<?> call, String table, Object... row) throws Exception {
    String marks = String.join(", ", Collections.nCopies(row.length, "?"));
    String sql = "INSERT INTO " + table + " VALUES (" + marks + ")";
    try (var insert = call.connection().prepareStatement(sql)) {
      for (int i = 0; i < row.length; i++) {
        insert.setObject(i + 1, row[i]);
      }
      insert.execute();
    }
    return call.ok();
  }

  private static <P> void serve(Participant library, String verb, Class<P> type, Handler<P> run) {
    String action = "library." + verb;
    library
        .tcc(action, type, run, run, run)
        .saga(action, type, run, run)
        .message(action, type, run);
  }

  private static void serveAsInstance(Participant participant, URI url) throws IOException {
    var address = new InetSocketAddress(url.getHost(), url.getPort());
    var server = ParticipantServer.start(participant, address);
    var registration = participant.register(url);
    Runnable stop =
        () -> {
          registration.close();
          server.close();
        };
    Runtime.getRuntime().addShutdownHook(new Thread(stop));
    System.out.println("listening on " + server.port());
  }

  public static void main(String[] arguments) throws Exception {
    client = Client.builder().url(arguments[0]).build();
    var participantPool = new HikariDataSource();
    participantPool.setJdbcUrl(System.getProperty("database"));
    participantPool.setMaximumPoolSize(4);
    participantPool.addDataSourceProperty("stringtype", "unspecified");
    participantPool.addDataSourceProperty("connectionTimeZone", "UTC");
    participantPool.addDataSourceProperty("forceConnectionTimeZoneToSession", "true");
    participantPool.addDataSourceProperty("preserveInstants", "true");
    var library = new Participant(client, LocalTransactions.jdbc(participantPool));
    serveStore(library, "decimal", DecimalField.class);
    serveStore(library, "integer", IntegerField.class);
    serveStore(library, "optional", OptionalField.class);
    serveStore(library, "float", FloatField.class);
    serveStore(library, "boolean", BooleanField.class);
    serveStore(library, "string", StringField.class);
    serveStore(library, "uuid", UuidField.class);
    serveStore(library, "date", DateField.class);
    serveStore(library, "instant", InstantField.class);
    serveStore(library, "local", LocalField.class);
    serve(library, "store_result", ResultField.class, Abilities::storeResult);
    serve(
        library,
        "generated",
        Generated.class,
        call -> {
          Generated payload = call.payload();
          long seats = payload.tickets.stream().mapToLong(ticket -> ticket.seats.hashCode()).sum();
          var written = write(call, payload.id.hashCode() + payload.second + seats);
          return payload.pend.equalsIgnoreCase(call.operation().name()) ? call.pending() : written;
        });
    Handler<Generated> writeAll =
        Handler.batch(calls -> {
          for (Call<Generated> call : calls) {
            write(call, call.payload().id.hashCode());
          }
          return calls.stream().map(Call::ok).toList();
        });
    library.saga("library.generated_batch", Generated.class, writeAll, writeAll);
    serve(library, "read", String[].class, Abilities::read);
    serve(library, "initiate", Booking.class, Abilities::initiate);
    serve(library, "place", Order.class, Abilities::place);
    library.localPivot("library.save", Order.class, Abilities::save);
    var verbs = new ArrayList<>(List.of("work", "hurried", "locking"));
    if (arguments[1].equals("2")) {
      serve(
          library,
          "added",
          Added.class,
          c -> write(c, c.payload().cents + c.payload().tip + c.payload().fee));
      serve(library, "renamed", Renamed.class, call -> write(call, call.payload().amount));
      serve(library, "result", Order.class, c -> write(c, c.tryResult(Renamed.class).amount));
    } else {
      verbs.addAll(List.of("added", "renamed", "result"));
    }
    verbs.forEach(verb -> serve(library, verb, Order.class, call -> work(call, call.attempt())));
    if (System.getenv("INSTANCE_URL") != null) {
      library.callTimeout("library.hurried", Duration.ofMillis(300));
      library.subscribe("library.work", "order.paid");
      serveAsInstance(library, URI.create(System.getenv("INSTANCE_URL")));
      return;
    }
    var service = new Tenants(client);
    Shop.mount(service.server, "library", library);
    service.get(
        "complete",
        query -> {
          Integer run = query.containsKey("run") ? Integer.valueOf(query.get("run")) : null;
          var key =
              new Key(query.get("xid"), "work", Operation.of(query.get("operation")), null, run);
          if (query.containsKey("sql")) {
            library.complete(
                key, null, connection -> !connection.createStatement().execute(query.get("sql")));
          } else if (query.containsKey("undo")) {
            library.refuse(key, query.get("refuse"), _ -> true);
          } else if (query.containsKey("refuse")) {
            library.refuse(key, query.get("refuse"));
          } else {
            library.complete(key, null, _ -> true);
          }
        });
    service.start();
  }
}
