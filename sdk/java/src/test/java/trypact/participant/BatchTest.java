package trypact.participant;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static trypact.participant.Batch.OK;
import static trypact.participant.Batch.loop;
import static trypact.participant.Database.query;
import static trypact.participant.Database.write;

import com.alibaba.druid.pool.DruidDataSource;
import com.zaxxer.hikari.HikariDataSource;
import java.io.ByteArrayInputStream;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse.BodyHandlers;
import java.nio.file.Path;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.boot.tomcat.servlet.TomcatServletWebServerFactory;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import recipes.OwnTransactions;
import trypact.Operation;
import trypact.internal.Json;
import trypact.spring.SpringTransactions;
import trypact.spring.TransactionGuard;

/** Sends signed batches, and judges them by their answers and by the committed rows. */
@EnabledIfEnvironmentVariable(named = DruidTest.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("trypact.participant.DruidTest#databases")
class BatchTest {
  private static final String ALONE = "null null";
  private static final String NOTHING = "0 null, 0 null";
  private static final String BOTH_OK = OK + " " + OK;
  private static final String BOTH_TRIED = "1 TRIED, 1 TRIED";
  private static final String FAILED = "{'error':'handler_failed'}";
  private static final String REFUSED = "{'refused':'NO'}";
  private static final BatchHandler<String> WRITE = loop(Database::write);
  private static final BatchHandler<String> REFUSE = loop(call -> call.refuse("NO"));

  private final Database database;

  BatchTest(Database database) {
    this.database = database;
  }

  private Participant serve(BatchHandler<String> handler) {
    return Batch.serve(LocalTransactions.jdbc(database.pool), handler);
  }

  private static SpringTransactions spring(DataSource pool) {
    return new SpringTransactions(
        TransactionGuard.of(new DataSourceTransactionManager(pool)), pool);
  }

  private static <T> Future<T> start(Callable<T> work) {
    var task = new FutureTask<>(work);
    new Thread(task).start();
    return task;
  }

  private static Call.Answer act(Call<String> call) throws SQLException {
    write(call);
    if (call.payload().equals("refuse")) {
      return call.refuse("NO");
    }
    switch (call.payload()) {
      case "result" -> call.result("é😀");
      case "expire" -> call.expiresAt(Instant.parse("2100-01-01T00:00:00Z"));
      case "raise" -> throw new StackOverflowError();
      case "throw refusal" -> throw new Refuse("NO");
      case "refuse on" -> throw new ArithmeticException();
      case "drop refusal" -> call.refuse("NO");
      case "later" -> throw new RetryLater(Duration.ZERO);
      case "pend" -> call.pending();
      case "false" -> call.result(false);
      case "large" -> call.result("x".repeat(65_535));
      case "commit" -> call.connection().commit();
      case "roll back" -> query(call.connection(), "ROLLBACK");
      default -> {}
    }
    return call.ok();
  }

  @Test
  void eachCallGetsItsOwnAnswerWhenTheHandlerReordersTheList() throws Exception {
    var participant =
        serve(calls -> {
          Collections.reverse(calls);
          return loop(BatchTest::act).run(calls);
        });
    var batch = new Batch("refuse", "", "result", "expire");
    String expiring = "{'ok':null,'expires_at':'2100-01-01T00:00:00.000000Z'}";
    var answers = List.of(REFUSED, OK, "{'ok':'é😀'}", expiring);

    assertEquals(String.join(" ", answers), batch.send(participant));
    assertEquals("null null null null", batch.send(participant));
    for (int i = 0; i < answers.size(); i++) {
      assertEquals(answers.get(i), batch.sendAlone(participant, i));
    }
    assertEquals("0 REFUSED, 1 TRIED, 1 TRIED, 1 TRIED", batch.states(database));
  }

  @Test
  void mySqlRunsNoBatchAfterALongLockWaitHasFailed() throws Exception {
    var participant = serve(WRITE);
    var waiter = new Batch("").set("timeout_ms", 1);
    waiter.sendAlone(participant, 0);
    try (var outsider = database.connect()) {
      outsider.setAutoCommit(false);
      query(outsider, "SELECT 1 FROM trypact_fence WHERE xid = '" + waiter.xid(0) + "' FOR UPDATE");
      assertEquals(503, waiter.set("operation", "confirm").responseAlone(participant, 0).status());
    }
    var batch = new Batch("", "");

    assertEquals(database.isPostgres() ? BOTH_OK : ALONE, batch.send(participant));
    assertEquals(OK, batch.sendAlone(participant, 0));
  }

  @Test
  void resultIgnoresTheChangesOfLaterCalls() throws Exception {
    var shared = new StringBuilder();
    var participant = serve(loop(call -> call.result(shared.append(call.payload()))));

    assertEquals("{'ok':'a'} {'ok':'ab'}", new Batch("a", "b").send(participant));
  }

  @Test
  void batchesServeSagasAndMessages() throws Exception {
    var participant = serve(WRITE);
    var saga = new Batch("", "").set("kind", "saga");
    var messages = new Batch("", "").set("kind", "message").set("operation", "deliver");

    assertEquals(BOTH_OK, saga.send(participant));
    assertEquals(BOTH_OK, saga.set("operation", "cancel").send(participant));
    assertEquals(BOTH_OK, messages.send(participant));
    assertEquals("2 CANCELLED, 2 CANCELLED", saga.states(database));
    assertEquals("1 DELIVERED, 1 DELIVERED", messages.states(database));
  }

  @Test
  void eachCallHasItsOwnContextAndCallbacks() throws Exception {
    var batch = new Batch("one", "two").set(0, "trace_parent", "trace");
    batch.set(0, "metadata", Map.of("k", "v"));
    batch.set(1, "shared_results", List.of(Map.of("branch_id", "s", "result", "7")));
    batch.send(serve(loop(call -> call.result(call.payload()))));
    var seen = new ArrayList<String>();
    Batch.Step confirm =
        call -> {
          Object shared = call.hasResultOf("s") ? call.resultOf("s", Long.class) : null;
          seen.add(
              "%s %s %s %s"
                  .formatted(
                      call.tryResult(String.class), call.traceParent(), call.metadata(), shared));
          call.afterTransaction(() -> seen.add(database.state(call.xid())));
          return write(call);
        };

    assertEquals(BOTH_OK, batch.set("operation", "confirm").send(serve(loop(confirm))));
    assertEquals(
        List.of("one trace {k=v} null", "two null {} 7", "1 CONFIRMED", "1 CONFIRMED"), seen);
  }

  @Test
  void unusualCallsAreLeftOut() throws Exception {
    var participant = serve(WRITE);
    var batch = new Batch(List.of("invalid"), "", "", "", "");
    batch.set(1, "rehearsal", true).set(2, "slow_commit", true).set(3, "replay", Map.of());

    assertEquals("null ".repeat(4) + OK, batch.send(participant));
    assertEquals("0 null, ".repeat(4) + "1 TRIED", batch.states(database));
    assertEquals(
        ALONE, new Batch("", "").set("not_after", "2001-01-01T00:00:00Z").send(participant));
    assertEquals(ALONE, new Batch("", "").set("operation", "cancel").send(participant));
    assertEquals(ALONE, new Batch("", "").set("database", "unknown").send(participant));
  }

  @Test
  void handlerGetsNoDuplicate() throws Exception {
    var participant = serve(loop(BatchTest::act));
    var batch = new Batch("", "result");
    batch.sendAlone(participant, 0);

    // A fence may decline the other call too.
    assertTrue(List.of("null {'ok':'é😀'}", ALONE).contains(batch.send(participant)));
    assertEquals("{'ok':'é😀'}", batch.sendAlone(participant, 1));
    assertEquals(BOTH_TRIED, batch.states(database));
  }

  @Test
  void servletAndServerPassBatchesOn(@TempDir Path folder) throws Exception {
    var participant = serve(WRITE);
    var factory = new TomcatServletWebServerFactory(0);
    factory.setBaseDirectory(folder.toFile());
    var tomcat =
        factory.getWebServer(context ->
            context
                .addServlet("trypact", new ParticipantServlet(participant))
                .addMapping("/trypact"));
    try (var server = ParticipantServer.start(participant, new InetSocketAddress("127.0.0.1", 0))) {
      tomcat.start();
      for (int port : List.of(tomcat.getPort(), server.port())) {
        byte[] body = new Batch("", "").body();
        var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:" + port + "/trypact"));
        Database.signedHeaders(body).forEach(request::header);
        request.POST(BodyPublishers.ofByteArray(body));

        var response = HttpClient.newHttpClient().send(request.build(), BodyHandlers.ofString());

        assertEquals(List.of("application/json-seq"), response.headers().allValues("content-type"));
        assertEquals("\u001e{\"ok\": null}\n".repeat(2), response.body());
      }
    } finally {
      tomcat.destroy();
    }
  }

  @Test
  void unusualEndingRollsBackAllCallsAndTakesEffectAlone() throws Exception {
    var participant = serve(loop(BatchTest::act)).refuseOn(ArithmeticException.class, "NO");
    var endings = new HashMap<String, String>();
    List.of("raise", "drop refusal", "false", "commit", "roll back")
        .forEach(name -> endings.put(name, FAILED));
    List.of("throw refusal", "refuse on").forEach(name -> endings.put(name, REFUSED));
    endings.putAll(Map.of("later", "{'retry'", "pend", "{'pending':true}", "large", "{'refused'"));
    for (String ending : endings.keySet()) {
      var batch = new Batch("", ending);

      assertEquals(ALONE, batch.send(participant), ending);
      assertEquals(NOTHING, batch.states(database), ending);
      assertEquals(OK, batch.sendAlone(participant, 0), ending);
      assertTrue(batch.sendAlone(participant, 1).startsWith(endings.get(ending)), ending);
    }
  }

  @Test
  void refusedConfirmRollsBackAllCalls() throws Exception {
    var participant = serve(loop(BatchTest::act));
    var batch = new Batch("", "refuse");
    batch.send(serve(WRITE));

    assertEquals(ALONE, batch.set("operation", "confirm").send(participant));
    assertEquals(BOTH_TRIED, batch.states(database));
    assertEquals(REFUSED, batch.sendAlone(participant, 1));
  }

  @Test
  void handlerFailsUnlessItAnswersEachCallOnce() throws Exception {
    List<BatchHandler<String>> handlers =
        List.of(
            _ -> null,
            loop(_ -> null),
            calls -> WRITE.run(calls.subList(1, calls.size())),
            calls -> List.of(write(calls.get(0)), calls.get(0).ok()),
            calls -> {
              calls.remove(0);
              return WRITE.run(calls);
            });
    for (var handler : handlers) {
      var batch = new Batch("", "");

      assertEquals(ALONE, batch.send(serve(handler)));
      assertEquals(FAILED, batch.sendAlone(serve(handler), 0));
      assertEquals(NOTHING, batch.states(database));
    }
  }

  @Test
  void plainHandlerGetsNoBatchAndCannotDropARefusal() throws Exception {
    Handler<String> plain = Database.accepting(BatchTest::act);
    var participant =
        Database.participant(LocalTransactions.jdbc(database.pool))
            .tcc("a.b", String.class, plain, Handler.batch(WRITE), plain);
    var batch = new Batch("", "refuse");

    assertEquals(ALONE, batch.send(participant));
    assertEquals(FAILED, batch.sendAlone(participant, 1));
    assertNull(offer(participant, batch));
    assertEquals("any", offer(participant, batch.set("operation", "confirm")));
  }

  private static String offer(Participant participant, Batch batch) throws Exception {
    return batch.responseAlone(participant, 0).headers().get("trypact-batch");
  }

  @Test
  void batchIsRejectedWhenItBreaksARule() throws Exception {
    var participant = serve(loop(Call::ok));
    int room = (256 << 10) - new Batch("", "").body().length;
    var invalid = new ArrayList<>(List.of(new Batch(""), new Batch("", "x".repeat(room + 1))));
    invalid.add(new Batch(Collections.nCopies(33, "").toArray()));
    invalid.add(new Batch("", "").set("xid", "same"));
    invalid.add(new Batch("", "").set("timeout_ms", 0));
    for (String field :
        List.of("action", "kind", "operation", "database", "fence_id", "timeout_ms")) {
      invalid.add(new Batch("", "").set(1, field, "1"));
    }

    for (Batch batch : invalid) {
      assertEquals(400, Database.send(participant, batch.body()).status());
      assertEquals(
          401, participant.handle(_ -> null, new ByteArrayInputStream(batch.body())).status());
    }
    assertEquals(BOTH_OK, new Batch("", "x".repeat(room)).send(participant));
    assertEquals(
        (OK + " ").repeat(31) + OK,
        new Batch(Collections.nCopies(32, "").toArray()).send(participant));
  }

  @Test
  void commitInTheHandlerIsNeitherASuccessNorRetried() throws Exception {
    Batch.Step committing =
        call -> {
          write(call);
          query(call.connection(), "COMMIT");
          throw new IllegalStateException("before the second call");
        };
    var batch = new Batch("", "");

    assertEquals(ALONE, batch.send(serve(loop(committing))));
    if (database.isPostgres()) {
      assertEquals(NOTHING, batch.states(database));
    } else { // MySQL cannot prevent a commit.
      assertEquals(500, batch.responseAlone(serve(WRITE), 0).status());
      assertEquals(500, batch.responseAlone(serve(WRITE), 1).status());
      assertEquals("1 TRY_PENDING, 0 TRY_PENDING", batch.states(database));
    }
  }

  @Test
  void refusalAfterACaughtLockTimeoutIsNotStored() throws Exception {
    var jdbc = new JdbcTemplate(database.pool);
    String insert = "INSERT INTO effect VALUES ('" + Database.id() + "', '')";
    BatchHandler<String> withSavepoint =
        calls -> {
          Connection db = calls.get(0).connection();
          var savepoint = db.setSavepoint();
          assertThrows(SQLException.class, () -> query(db, insert));
          db.rollback(savepoint);
          return REFUSE.run(calls);
        };
    BatchHandler<String> throughSpring =
        calls -> {
          assertThrows(DataAccessException.class, () -> jdbc.execute(insert));
          return REFUSE.run(calls);
        };
    var batch = new Batch("", "");
    try (Connection other = database.connect()) {
      other.setAutoCommit(false);
      query(other, insert);

      assertEquals(ALONE, batch.send(serve(withSavepoint)));
      batch.set("timeout_ms", 1000);
      assertEquals(ALONE, batch.send(Batch.serve(spring(database.pool), throughSpring)));
    }
    assertEquals(NOTHING, batch.states(database));
  }

  @Test
  void refusalAfterAFailedStatementOrARollbackIsNotStored() throws Exception {
    var jdbc = new JdbcTemplate(database.pool);
    var batch = new Batch("", "");
    String copy = "INSERT INTO effect VALUES ('" + Database.id() + "', '')";
    jdbc.execute(copy);
    for (String statement : List.of(copy, "ROLLBACK")) {
      BatchHandler<String> handler =
          calls -> {
            WRITE.run(calls);
            executeOrIgnore(jdbc, statement);
            executeOrIgnore(jdbc, "SELECT count(*) FROM effect"); // clears the last error
            return REFUSE.run(calls);
          };

      assertEquals(ALONE, batch.send(Batch.serve(spring(database.pool), handler)), statement);
      assertEquals(NOTHING, batch.states(database));
    }
  }

  @Test
  void rerunFollowsTheCallbacksOfTheFirstRunAndDiscardsItsResults() throws Exception {
    var seen = new ArrayList<String>();
    BatchHandler<String> handler =
        calls -> {
          Call<String> accepted = calls.get(0);
          if (seen.isEmpty()) {
            accepted.result("discarded");
          }
          seen.add("run of " + calls.size());
          accepted.afterTransaction(() -> seen.add(database.state(accepted.xid())));
          return loop(BatchTest::act).run(calls);
        };

    assertEquals(OK + " " + REFUSED, new Batch("", "refuse").send(serve(handler)));
    assertEquals(List.of("run of 2", "0 null", "run of 1", "1 TRIED"), seen);
  }

  @Test
  void severalRefusalsAreStoredOnlyIfTheDatabaseCountsNoWrite() throws Exception {
    var sizes = new ArrayList<Integer>();
    var participant =
        serve(calls -> {
          sizes.add(calls.size());
          Call<String> first = calls.get(0);
          if (first.payload().equals("write")) {
            write(first);
          } else if (first.payload().equals("stop counting")) {
            query(first.connection(), "SET LOCAL track_counts = off");
          }
          return REFUSE.run(calls);
        });

    assertEquals(REFUSED + " " + REFUSED, new Batch("", "").send(participant));
    assertEquals(List.of(2, 2), sizes);
    // After a sold-out batch, the first run already counts its writes, so it needs no rerun.
    assertEquals(REFUSED + " " + REFUSED, new Batch("", "").send(participant));
    assertEquals(List.of(2, 2, 2), sizes);
    assertEquals(ALONE, new Batch("write", "").send(participant));
    if (database.isPostgres()) {
      assertEquals(ALONE, new Batch("stop counting", "").send(participant));
    }
  }

  @Test
  void refusalIsNotStoredWhenTheRerunFailsOrRefuses() throws Exception {
    List<BatchHandler<String>> reruns = List.of(REFUSE, loop(Call::pending), _ -> null);
    for (var rerun : reruns) {
      var batch = new Batch("", "refuse");
      var participant =
          serve(calls -> (calls.size() == 2 ? loop(BatchTest::act) : rerun).run(calls));

      assertEquals(ALONE, batch.send(participant));
      assertEquals(NOTHING, batch.states(database));
    }
  }

  @Test
  void refusalIsNotStoredWhenADuplicateOrACancelPrecedesTheRerun() throws Exception {
    for (var between : Map.of("try", "1 TRIED", "cancel", "0 CANCELLED").entrySet()) {
      var batch = new Batch("", "refuse");
      var single = new Batch("").set("xid", batch.xid(0)).set("operation", between.getKey());
      BatchHandler<String> handler =
          calls -> {
            calls
                .get(0)
                .afterTransaction(new FutureTask<>(() -> single.sendAlone(serve(WRITE), 0)));
            return loop(BatchTest::act).run(calls);
          };

      assertEquals(ALONE, batch.send(serve(handler)));
      assertEquals(between.getValue() + ", 0 null", batch.states(database));
    }
  }

  @Test
  void parallelStreamOfTheCallsIsSequential() throws Exception {
    BatchHandler<String> handler =
        calls -> calls.parallelStream().isParallel() ? List.of() : WRITE.run(calls);

    assertEquals(BOTH_OK, new Batch("", "").send(serve(handler)));
  }

  @Test
  void refusalAfterACaughtDeadlockIsNotStored() throws Exception {
    var jdbc = new JdbcTemplate(database.pool);
    String first = "INSERT INTO effect VALUES ('" + Database.id() + "', '')";
    String second = "INSERT INTO effect VALUES ('" + Database.id() + "', '')";
    var batch = new Batch("", "");
    var waiting = new ArrayList<Future<String>>();
    try (Connection other = database.connect()) {
      other.setAutoCommit(false);
      // PostgreSQL rolls back the transaction that checks first, and MySQL the smaller one.
      query(other, database.isPostgres() ? "SET deadlock_timeout = '1h'" : "DO 0");
      for (int i = 0; i < 50; i++) {
        write(other, "");
      }
      query(other, second);
      BatchHandler<String> handler =
          calls -> {
            jdbc.execute(
                database.isPostgres()
                    ? "SET LOCAL deadlock_timeout = 50"
                    : "SET innodb_lock_wait_timeout = 30");
            jdbc.execute(first);
            waiting.add(start(() -> query(other, first)));
            assertThrows(DataAccessException.class, () -> jdbc.execute(second));
            executeOrIgnore(jdbc, "SELECT count(*) FROM effect"); // clears the last error
            return REFUSE.run(calls);
          };

      assertEquals(ALONE, batch.send(Batch.serve(spring(database.pool), handler)));
      waiting.get(0).get(30, SECONDS);
    }
    assertEquals(NOTHING, batch.states(database));
  }

  @Test
  void timeLimitFreesTheRowsOfAHungHandlerAndBlocksItsLaterWrites() throws Exception {
    String sleep =
        database.isPostgres() ? "SELECT pg_sleep(600)" : "DO BENCHMARK(9999999999, SHA2('', 512))";
    try (var druid = new DruidDataSource();
        var hikari = new HikariDataSource()) {
      druid.setUrl(database + "&autoReconnect=true");
      druid.setFilters("stat");
      druid.setMaxActive(1);
      hikari.setJdbcUrl(database.toString());
      hikari.setMaximumPoolSize(1);
      for (DataSource pool : List.of(druid, hikari)) {
        checkTimeLimit(pool, "SELECT 1");
        checkTimeLimit(pool, sleep);
      }
    }
  }

  /** Runs a handler that ignores errors, and that hangs in a statement or after it. */
  private void checkTimeLimit(DataSource pool, String statement) throws Exception {
    var jdbc = new JdbcTemplate(pool);
    var batch = new Batch("", "");
    var singles = new CompletableFuture<String>();
    var senders = new ArrayList<Future<?>>();
    Callable<Boolean> sendSingles =
        () -> singles.complete(sendUntilUnlocked(batch, 0) + " " + sendUntilUnlocked(batch, 1));
    BatchHandler<String> hung =
        calls -> {
          var answers = WRITE.run(calls);
          senders.add(start(sendSingles));
          executeOrIgnore(jdbc, statement);
          singles.orTimeout(30, SECONDS).join();
          executeOrIgnore(
              jdbc, "INSERT INTO effect VALUES ('%1$s', '%1$s')".formatted(batch.xid(0)));
          executeOrIgnore(jdbc, "COMMIT");
          return answers;
        };
    var participant = Batch.serve(spring(pool), hung);

    // On a busy machine, a short limit passes before the handler begins.
    for (int limitMs = 100; senders.isEmpty() && limitMs < 30_000; limitMs *= 2) {
      batch.set("timeout_ms", limitMs);
      assertEquals(ALONE, start(() -> batch.send(participant)).get(60, SECONDS));
    }
    assertEquals(BOTH_OK, singles.getNow("the handler has not run"), statement);
    assertEquals(BOTH_TRIED, batch.states(database));
    assertEquals(BOTH_OK, new Batch("", "").send(Batch.serve(spring(pool), WRITE)));
  }

  private String sendUntilUnlocked(Batch batch, int index) throws Exception {
    Instant end = Instant.now().plusSeconds(30);
    String answer;
    do {
      answer = batch.set("timeout_ms", 120_000).sendAlone(serve(WRITE), index);
    } while (answer.startsWith("{'retry'") && Instant.now().isBefore(end));
    return answer;
  }

  private static void executeOrIgnore(JdbcTemplate jdbc, String sql) {
    try {
      jdbc.execute(sql);
    } catch (DataAccessException ignored) {
      // This is the handler's mistake.
    }
  }

  @Test
  void timeLimitSparesAConnectionThatHasReturnedToThePool() throws Exception {
    int limitMs = 200;
    while (new Batch("", "").set("timeout_ms", limitMs).send(serve(WRITE)).equals(ALONE)) {
      limitMs *= 2; // The machine is busy.
      assertTrue(limitMs < 30_000);
    }

    try (Connection same = database.pool.getConnection()) {
      String sleep = database.isPostgres() ? "SELECT pg_sleep(%s)" : "DO SLEEP(%s)";
      query(same, sleep.formatted(limitMs / 1000.0 + 0.1));
      assertEquals("1", query(same, "SELECT 1"));
    }
  }

  @Test
  void localPivotRejectsABatchHandler() {
    var participant = Database.participant(LocalTransactions.jdbc(Database.all().get(0).pool));
    Handler<Void> batch = Handler.batch(calls -> calls.stream().map(Call::ok).toList());

    assertThrows(
        IllegalArgumentException.class, () -> participant.localPivot("a.b", Void.class, batch));
  }

  @Test
  void ownTransactionsSeeOnlyWhatHoldsForAllCalls() throws Exception {
    var own = new OwnTransactions(database.pool);
    var participant = Batch.serve(own, loop(BatchTest::act));
    var north = Map.of("tenant", "north");
    var batch = new Batch("", "", "refuse").set("metadata", north);
    batch.set(1, "metadata", Map.of("tenant", "south"));

    assertEquals(OK + " null " + REFUSED, batch.send(participant));
    assertEquals("1 TRIED, 0 null, 0 REFUSED", batch.states(database));
    assertEquals(Set.of(new Envelope("", "", Operation.TRY, "a.b", null, north, true)), own.seen);
    assertEquals("same-metadata", offer(participant, batch));
  }

  @Test
  void lostCommitOfOwnTransactionsIsFoundWhenASingleCallHasWrittenOneRow() throws Exception {
    var own = new OwnTransactions(database.pool);
    own.losesCommits = true;
    var batch = new Batch("", "");
    BatchHandler<String> handler =
        calls -> {
          calls.get(0).afterTransaction(new FutureTask<>(() -> batch.sendAlone(serve(WRITE), 0)));
          return WRITE.run(calls);
        };

    assertEquals(ALONE, batch.send(Batch.serve(own, handler)));
    assertEquals("1 TRIED, 0 null", batch.states(database));
  }

  @Test
  void batchRunsInTheDatabaseOfItsTenant() throws Exception {
    var tenant = new ThreadLocal<String>();
    var router =
        new AbstractRoutingDataSource() {
          @Override
          protected Object determineCurrentLookupKey() {
            return tenant.get();
          }
        };
    router.setTargetDataSources(Map.of("north", database.pool, "down", new HikariDataSource()));
    router.afterPropertiesSet();
    var tenants = spring(router).<String>tenants(tenant::set, tenant::remove);
    var participant = new Participant(Database.UNREACHABLE, tenants, _ -> "north");
    Batch.serve(participant.signingSecret(Database.SECRET), WRITE);
    var batch = new Batch("", "");

    assertNull(offer(participant, batch));
    assertEquals(ALONE, batch.send(participant));
    assertEquals(ALONE, batch.set("database", "down").send(participant));
    assertEquals(BOTH_OK, batch.set("database", "north").send(participant));
    assertEquals("any", offer(participant, batch));
    assertEquals(BOTH_TRIED, batch.states(database));
  }

  @Test
  void resultsAndReasonsKeepCharactersThatTheConnectionLacks() throws Exception {
    String text = "缺货😀\\\"\u001e";
    try (var pool = new HikariDataSource()) {
      pool.setJdbcUrl(database.toString());
      pool.setMaximumPoolSize(1);
      pool.setConnectionInitSql(database.isPostgres() ? null : "SET NAMES utf8mb3");
      var participant =
          Batch.serve(
              LocalTransactions.jdbc(pool),
              loop(
                  call -> call.payload().isEmpty() ? call.result(text) : call.refuse(text + "\0")));

      String[] records =
          Database.send(participant, new Batch("", "refuse").body()).body().split("\u001e");

      assertEquals(text, Json.MAPPER.readTree(records[1]).path("ok").asText());
      assertEquals(text + "?", Json.MAPPER.readTree(records[2]).path("refused").asText());
    }
  }
}
