package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.micrometer.observation.Observation;
import io.micrometer.observation.ObservationHandler;
import io.micrometer.observation.ObservationRegistry;
import java.io.IOException;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CountDownLatch;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import trypact.Cause;
import trypact.DroppedCommits;
import trypact.Log;
import trypact.Operation;
import trypact.client.Client;
import trypact.participant.External.Effect;

/**
 * The pool has one connection, so a handler can send another call of its branch only because it
 * holds none. That call stands for a retry or a Cancel that overtakes the handler.
 */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("trypact.participant.ParticipantTest#setups")
@Timeout(60)
class ExternalTest {
  record Page(String id) {}

  static final class Order {
    public String cardNumber;
    public UUID id = UUID.randomUUID();
  }

  private static final String OK = "200 {'ok':null}";
  private static final String FAILED = "500 {'error':'handler_failed'}";
  private static final String TRANSIENT = "500 {'error':'participant_error'}";
  private static final String FIRST_PAGE = "202 {'pending':true,'result':{'id':'é1'}}";
  private static final String RETRY = "'attempt': 2";
  private static final ExternalHandler<Order> SUCCEED = (call, _) -> call.ok();
  private static final ExternalHandler<Order> OPEN = (call, _) -> call.pending(new Page("é1"));
  private static final ExternalHandler<Order> CRASH = throwing(new IOException());
  private static final ExternalHandler<Order> REFUSE = throwing(new Refuse("NO"));

  private final Database database;
  private LocalTransactions transactions;
  private Client client = Database.UNREACHABLE;
  private String xid = Database.id();
  private final List<Effect> effects = new ArrayList<>();
  private final List<Page> pages = new ArrayList<>();
  private final List<UUID> ids = new ArrayList<>();

  ExternalTest(Database database, LocalTransactions transactions) {
    this.database = database;
    this.transactions = transactions;
  }

  private static ExternalHandler<Order> throwing(Exception error) {
    return (_, _) -> {
      throw error;
    };
  }

  /** Records what each run receives. */
  private Participant participant(ExternalHandler<Order> handler) {
    ExternalHandler<Order> recorded =
        (call, effect) -> {
          effects.add(effect);
          pages.add(call.tryResult(Page.class));
          ids.add(call.payload().id);
          return handler.run(call, effect);
        };
    var participant = new Participant(client, transactions).signingSecret(Database.SECRET);
    participant
        .refuseOn(ArithmeticException.class, "MAPPED")
        .external()
        .saga("a.b", Order.class, recorded, recorded)
        .tcc("a.b", Order.class, recorded, recorded, recorded)
        .message("a.b", Order.class, recorded);
    return participant;
  }

  /** Sends a call such as "saga try", whose further fields replace the usual ones. */
  private String send(String step, ExternalHandler<Order> handler, String... fields)
      throws IOException {
    String[] words = step.split(" ");
    String payload = "{\"cardNumber\": \"4242424242424242\"}";
    String body = new String(Database.body(xid, words[0], words[1], payload), UTF_8);
    for (String field : fields) {
      body = body.replace("\"metadata\"", field.replace('\'', '"') + ", \"metadata\"");
    }
    return Database.describe(Database.send(participant(handler), body.getBytes(UTF_8)));
  }

  private String states() {
    return effects.stream().map(Effect::state).toList().toString();
  }

  @Test
  void handlerRunsAfterItsIntentIsCommittedAndHoldsNoConnection() throws Exception {
    ExternalHandler<Order> looking =
        (call, _) -> {
          assertEquals("0 TRY_PENDING", database.state(xid));
          assertEquals(0, database.pool.getHikariPoolMXBean().getActiveConnections());
          assertEquals(Map.of(), TransactionSynchronizationManager.getResourceMap());
          assertThrows(IllegalStateException.class, call::connection);
          assertThrows(IllegalStateException.class, () -> call.afterTransaction(() -> {}));
          return call.result(new Page("1"));
        };
    assertEquals("200 {'ok':{'id':'1'}}", send("saga try", looking));
    assertEquals("200 {'ok':{'id':'1'}}", send("saga try", CRASH, RETRY));
    assertEquals("0 TRIED", database.state(xid));
  }

  @Test
  void effectHasTheKeysOfItsBranchWithTheFirstPrefixAndAnEscapedXid() throws Exception {
    String branch = "a1/" + xid + "%2F%25/b";
    xid += "/%";
    send("tcc try", (call, _) -> call.result(new Page("1")), "'key_prefix': 'a1/'");
    assertEquals(FAILED, send("tcc confirm", CRASH, "'key_prefix': 'b2/'"));
    assertEquals(OK, send("tcc confirm", SUCCEED, RETRY));

    assertEquals(
        List.of(
            new Effect(Effect.State.NOTHING, branch + "/try", branch),
            new Effect(Effect.State.DONE, branch + "/confirm", branch),
            new Effect(Effect.State.UNKNOWN, branch + "/confirm", branch)),
        effects);
    assertEquals(new Page("1"), pages.get(2));
    assertEquals("0 CONFIRMED", database.state(xid));
  }

  @Test
  void cancelRunsAfterAFailedTryButNotWithoutOne() throws Exception {
    assertEquals(FAILED, send("saga try", CRASH));
    assertEquals(OK, send("saga cancel", SUCCEED));
    xid = Database.id();
    assertEquals(OK, send("saga cancel", CRASH));
    assertTrue(send("saga try", SUCCEED).startsWith("200 {'refused'"));

    assertEquals("[NOTHING, UNKNOWN]", states());
  }

  @Test
  void pendingOperationsRunAgainAndKeepTheFirstProvisionalResult() throws Exception {
    assertEquals("202 {'pending':true}", send("saga try", (call, _) -> call.pending()));
    assertEquals(FIRST_PAGE, send("saga try", OPEN));
    assertEquals(FIRST_PAGE, send("saga try", (call, _) -> call.pending(new Page("2"))));
    assertEquals(FIRST_PAGE, send("saga try", (call, _) -> call.pending()));
    assertEquals("200 {'ok':{'id':'é1'}}", send("saga try", SUCCEED));
    assertEquals("202 {'pending':true}", send("saga cancel", OPEN));
    assertEquals(OK, send("saga cancel", SUCCEED));

    assertEquals("[NOTHING, UNKNOWN, UNKNOWN, UNKNOWN, UNKNOWN, DONE, UNKNOWN]", states());
    assertEquals(List.of(new Page("é1")), pages.stream().skip(2).distinct().toList());
  }

  @Test
  void stalePollAnswersWithThePaymentThatAnotherCallHasStored() throws Exception {
    ExternalHandler<Order> stale =
        (call, _) -> {
          send("saga try", (next, _) -> next.result(new Page("paid")), RETRY);
          return call.pending(new Page("open"));
        };
    assertEquals("200 {'ok':{'id':'paid'}}", send("saga try", stale));
  }

  @Test
  void successAfterTheCancelIsRefusedAndLogged() throws Exception {
    ExternalHandler<Order> overtaken =
        (call, _) -> {
          assertEquals(OK, send("saga cancel", SUCCEED));
          return call.ok();
        };
    try (var log = new Log()) {
      assertTrue(send("saga try", overtaken).startsWith("200 {'refused'"));
      assertEquals(1, log.containing("check its effect").size());
    }
    assertEquals("0 CANCELLED", database.state(xid));
  }

  @Test
  void refusalOfTheOnlyRunNeedsNoCancel() throws Exception {
    assertEquals("200 {'refused':'MAPPED'}", send("saga try", throwing(new ArithmeticException())));
    assertEquals(OK, send("saga cancel", CRASH));
    assertEquals("0 REFUSED", database.state(xid));
  }

  @Test
  void refusalThatOverlapsAnotherRunGetsItsCancel() throws Exception {
    ExternalHandler<Order> slow =
        (_, _) -> {
          assertEquals(FAILED, send("saga try", CRASH, RETRY));
          throw new Refuse("NO");
        };
    assertEquals("202 {'pending':true}", send("saga try", slow));
    assertEquals("200 {'refused':'NO'}", send("saga try", CRASH, RETRY));
    assertEquals(OK, send("saga cancel", SUCCEED));
    assertEquals("[NOTHING, UNKNOWN, UNKNOWN]", states());
  }

  @Test
  void cancelOfADeclinedPaymentGetsItsPageAndItsCause() throws Exception {
    var causes = new ArrayList<Cause>();
    ExternalHandler<Order> refund =
        (call, _) -> {
          causes.add(call.cause());
          throw new RetryLater(Duration.ZERO);
        };
    send("saga try", OPEN);
    assertEquals("200 {'refused':'NO'}", send("saga try", REFUSE, RETRY));
    send("saga cancel", refund, "'cause': 'refused'");
    send("saga cancel", refund, "'cause': 'of a later release'");
    send("saga cancel", refund);

    assertEquals(new Page("é1"), pages.get(4));
    assertEquals(List.of(Cause.REFUSED, Cause.NONE, Cause.NONE), causes);
  }

  @Test
  void resultThatCannotBeStoredLeavesTheEffectToTheCancel() throws Exception {
    assertEquals(FAILED, send("saga try", (call, _) -> call.result("x".repeat(70_000))));
    assertEquals(FAILED, send("saga try", (call, _) -> call.result(false)));
    assertEquals(FAILED, send("saga try", (_, _) -> null));
    assertEquals("0 TRY_PENDING", database.state(xid));
  }

  @Test
  void payloadThatDoesNotFitIsRefusedWithoutAnIntent() throws Exception {
    String answer = Database.call(participant(SUCCEED), xid, "try", "[]");
    assertTrue(answer.startsWith("200 {'refused':'invalidpayload"), answer);
    assertEquals("0 REFUSED", database.state(xid));
    assertEquals("[]", states());
  }

  @Test
  void tryAndDeliverAreInterruptedBeforeTheirTimeoutAndCannotRefuseThen() throws Exception {
    ExternalHandler<Order> hanging =
        (_, _) -> {
          assertThrows(InterruptedException.class, new CountDownLatch(1)::await);
          Thread.currentThread().interrupt();
          throw new Refuse("NO");
        };
    for (String step : List.of("saga try", "message deliver")) {
      xid = Database.id();
      effects.clear();
      // A busy machine can spend the time before the handler runs.
      for (int timeoutMs = 100; effects.isEmpty(); timeoutMs *= 2) {
        String answer = send(step, hanging, "'timeout_ms': " + timeoutMs);
        assertTrue(answer.equals(TRANSIENT) || effects.isEmpty(), answer);
      }
      assertFalse(Thread.interrupted());
      assertTrue(database.state(xid).endsWith("_PENDING"));
    }
  }

  @Test
  void lateTryDoesNotRunButALateCancelDoes() throws Exception {
    send("saga try", OPEN);
    String late = "'not_after': '2020-01-01T00:00:00.000000Z'";
    assertEquals("500 {'error':'try_too_late'}", send("saga try", SUCCEED, late));
    LocalTransactions quick = transactions;
    transactions =
        new LocalTransactions() {
          @Override
          public <T> T run(Envelope call, Work<T> work) throws Exception {
            Thread.sleep(20); // Stands for a pool that takes the call's whole timeout.
            return quick.run(call, work);
          }
        };
    assertEquals(TRANSIENT, send("saga try", SUCCEED, "'timeout_ms': 20"));
    assertEquals(OK, send("saga cancel", SUCCEED, "'timeout_ms': 20"));
    assertEquals("[NOTHING, UNKNOWN]", states());
  }

  @Test
  void pauseOfTheConformanceSuitePrecedesTheHandler() throws Exception {
    String pause = "'slow_commit': true, 'slow_commit_ms': 2000, 'timeout_ms': 300";
    send("saga try", SUCCEED, pause);
    assertEquals("[]", states());
  }

  @Test
  void handlerDoesNotRunIfTheCommitOfItsIntentIsDropped() throws Exception {
    assertEquals(FAILED, sendDropping("null"));
    assertEquals("[]", states());
  }

  @Test
  void successIsNotAnsweredIfItsCommitIsDropped() throws Exception {
    assertEquals("202 {'pending':true}", sendDropping("TRY_PENDING"));
    assertEquals("[NOTHING]", states());
  }

  /** Sends a Try whose transactions roll back silently while the row has a status. */
  private String sendDropping(String status) throws IOException {
    transactions =
        new DroppedCommits(transactions, () -> database.state(xid).equals("0 " + status));
    return send("saga try", SUCCEED);
  }

  @Test
  void messageIsDeliveredOnceAfterAFailureAndARefusal() throws Exception {
    assertEquals(FAILED, send("message deliver", CRASH));
    assertEquals("200 {'refused':'NO'}", send("message deliver", REFUSE, RETRY));
    assertEquals(OK, send("message deliver", SUCCEED, RETRY));
    assertEquals(OK, send("message deliver", CRASH, RETRY));
    assertEquals("[NOTHING, UNKNOWN, UNKNOWN]", states());
  }

  @Test
  void reservationKeepsItsExpiry() throws Exception {
    ExternalHandler<Order> authorize =
        (call, _) -> {
          call.expiresAt(Instant.parse("2100-01-01T00:00:00Z"));
          return call.ok();
        };
    assertEquals(
        "200 {'ok':null,'expires_at':'2100-01-01T00:00:00.000000Z'}", send("tcc try", authorize));
  }

  @Test
  void completionEndsAPendingExternalTry() throws Exception {
    send("saga try", OPEN);
    participant(CRASH).complete(new Key(xid, "b", Operation.TRY), null, null);
    assertEquals("200 {'ok':{'id':'é1'}}", send("saga try", CRASH, RETRY));
  }

  @Test
  void generatedValuesAreTheSameInAllRunsEvenOfAPivotOrMessage() throws Exception {
    send("saga try", CRASH);
    send("saga try", OPEN, RETRY);
    send("saga try", REFUSE, RETRY);
    send("saga cancel", CRASH);
    send("saga cancel", SUCCEED, RETRY);
    xid = Database.id();
    send("saga try", OPEN, "'no_cancel': true");
    send("saga try", SUCCEED, "'no_cancel': true", RETRY);
    xid = Database.id();
    send("message deliver", CRASH);
    send("message deliver", SUCCEED, RETRY);

    assertEquals(9, ids.size());
    assertEquals(3, new HashSet<>(ids).size());
  }

  @Test
  void logOfAFailedPollHasNoSecretOfThePayloadOrThePage() throws Exception {
    send("saga try", (call, _) -> call.pending(Map.of("client_secret", "pi_1_secret_2")));
    try (var log = new Log()) {
      send("saga try", throwing(new IOException("no 4242424242424242 or pi_1_secret_2")));
      assertEquals(1, log.containing("IOException").size());
      assertEquals(List.of(), log.containing("4242424242424242"));
      assertEquals(List.of(), log.containing("pi_1_secret_2"));
    }
  }

  @Test
  void handlerIsObservedWithItsOutcome() throws Exception {
    var outcomes = new ArrayList<String>();
    var registry = ObservationRegistry.create();
    registry
        .observationConfig()
        .observationHandler(
            new ObservationHandler<>() {
              @Override
              public void onStop(Observation.Context context) {
                outcomes.add(context.getLowCardinalityKeyValue("outcome").getValue());
              }

              @Override
              public boolean supportsContext(Observation.Context context) {
                return true;
              }
            });
    client = Client.builder().observationRegistry(() -> registry).build();
    for (var handler : List.of(CRASH, OPEN, SUCCEED, SUCCEED)) {
      send("saga try", handler);
    }
    assertEquals(List.of("error", "pending", "ok", "skipped"), outcomes);
  }
}
