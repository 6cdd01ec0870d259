package trypact.testing;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static trypact.Operation.CANCEL;
import static trypact.Operation.CONFIRM;
import static trypact.Operation.DELIVER;
import static trypact.Operation.TRY;
import static trypact.client.Action.messageAction;
import static trypact.client.Action.sagaAction;
import static trypact.client.Action.tccAction;
import static trypact.testing.TrypactTest.standIn;

import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.PropertyNamingStrategies;
import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicInteger;
import org.junit.jupiter.api.AfterAll;
import org.junit.jupiter.api.BeforeAll;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestInstance;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import trypact.Decision;
import trypact.DeliverOn;
import trypact.State;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.client.HttpError;
import trypact.client.LocalPivotAction;
import trypact.client.MessageAction;
import trypact.client.NoResult;
import trypact.client.Outcome;
import trypact.client.RequestRefused;
import trypact.client.SagaAction;
import trypact.client.TccAction;
import trypact.client.Topic;
import trypact.client.Transaction;
import trypact.client.TransactionCancelled;
import trypact.participant.Call;
import trypact.participant.Database;
import trypact.participant.Events;
import trypact.participant.LocalTransactions;
import trypact.participant.Participant;
import trypact.participant.Refuse;
import trypact.participant.TryResult;

/** Typed actions, keys, events and the clock, on one coordinator that the test package starts. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@TestInstance(TestInstance.Lifecycle.PER_CLASS)
@Timeout(120)
class CheckoutsTest {
  record Page(String id) {}

  // The name of its field shows whether an event is written with the client's mapper.
  record Change(String orderStatus) {}

  private static final Page PAGE = new Page("pi_1");
  private static final TccAction<Integer, Integer> HOLD =
      tccAction("stock.hold", Integer.class, Integer.class);
  private static final TccAction<Integer, String> CREDIT =
      tccAction("credit.hold", Integer.class, String.class);
  private static final TccAction<Integer, Void> VOUCHER = tccAction("voucher.pay", Integer.class);
  private static final TccAction<Integer, Void> PLACE = tccAction("shop.place", Integer.class);
  private static final TccAction<Integer, Void> SEAT = tccAction("shop.seat", Integer.class);
  private static final SagaAction<Integer, Page> PAY =
      sagaAction("psp.pay", Integer.class, Page.class);
  private static final SagaAction<Integer, Page> SLOW =
      sagaAction("shop.slow", Integer.class, Page.class);
  private static final SagaAction<Integer, Void> EXPORT = sagaAction("shop.export", Integer.class);
  private static final MessageAction<Change> MAIL = messageAction("mail.send", Change.class);
  private static final Topic<Change> STATUS = new Topic<>("order.status", Change.class);

  private final Database database = Database.all().get(0);
  private final HikariDataSource pool = new HikariDataSource();
  private final Client client =
      Client.builder()
          .mapper(new ObjectMapper().setPropertyNamingStrategy(PropertyNamingStrategies.SNAKE_CASE))
          .build();
  private final List<Object> notes = new CopyOnWriteArrayList<>();
  private final AtomicInteger slowRuns = new AtomicInteger();
  private volatile boolean isPaid;
  private String buyer;
  private TrypactTest test;
  private Calls<Integer> holds;
  private Calls<Integer> payments;
  private Calls<Change> mails;
  private LocalPivotAction<Integer, Integer> save;

  @BeforeAll
  void start() {
    pool.setJdbcUrl(database.url);
    pool.setMaximumPoolSize(4);
    var shop = new Participant(client, LocalTransactions.jdbc(pool));
    // A stand-in replaces an action, whether that is added before or after it.
    shop.tcc(HOLD, _ -> TryResult.of(0), Call::ok, Call::ok);
    holds = standIn(shop, HOLD, count -> TryResult.of(10 * count));
    payments = standIn(shop, PAY, _ -> isPaid ? TryResult.of(PAGE) : TryResult.pending(PAGE));
    shop.external().saga(PAY, (_, _) -> TryResult.of(null), (call, _) -> call.ok());
    mails = standIn(shop, MAIL, STATUS);
    standIn(shop, CREDIT, _ -> TryResult.of("credit"));
    standIn(shop, VOUCHER);
    shop.tcc(
        PLACE,
        call -> publish(call, "unpaid"),
        call -> publish(call, "paid"),
        call -> publish(call, call.cause().wireName()));
    shop.tcc(SEAT, this::holdForAnHour, Call::ok, Call::ok);
    shop.external().saga(SLOW, (call, _) -> prepareSlowly(call), (call, _) -> refund(call));
    shop.external().saga(EXPORT, (call, _) -> export(call), (call, _) -> call.ok());
    save = shop.localPivot("shop.save", Integer.class, Integer.class, this::save);
    test = TrypactTest.start(shop);
    test.relay(database.url);
    test.advance(Duration.ZERO); // Delivers the events that other tests have left.
  }

  private Call.Accepted publish(Call<?> call, String status) throws Exception {
    Events.publish(call.connection(), STATUS, call.xid(), new Change(status));
    return call.ok();
  }

  private Call.Accepted holdForAnHour(Call<Integer> call) {
    call.expiresAt(Instant.now().plus(Duration.ofHours(1)));
    return call.ok();
  }

  /** Has no page in its first run, and no result when it succeeds. */
  private TryResult<Page> prepareSlowly(Call<Integer> call) {
    int run = slowRuns.incrementAndGet();
    if (isPaid) {
      return TryResult.of(null);
    }
    return TryResult.pending(run == 1 ? null : new Page("pi_" + run));
  }

  private Call.Accepted refund(Call<Integer> call) {
    notes.add(call.tryResult(SLOW));
    return call.ok();
  }

  private Call.Accepted export(Call<Integer> call) throws Exception {
    try (Connection connection = pool.getConnection()) {
      connection.setAutoCommit(false);
      Events.publish(connection, STATUS, call.xid(), new Change("exported"));
      connection.commit();
    } catch (IllegalStateException rejected) {
      notes.add(rejected.getMessage());
    }
    return call.ok();
  }

  private TryResult<Integer> save(Call<Integer> call) throws Exception {
    if (call.payload() < 0) {
      throw new Refuse("cart_changed");
    }
    publish(call, "saved");
    return TryResult.of(call.payload());
  }

  @AfterAll
  void stop() {
    test.close();
    pool.close();
  }

  @BeforeEach
  void reset() {
    test.advance(Duration.ZERO);
    List.of(holds, payments, mails).forEach(Calls::clear);
    notes.clear();
    slowRuns.set(0);
    isPaid = false;
    buyer = Database.id();
  }

  private Transaction order() {
    return client.transaction("order").key("order", buyer, 1).timeout(Duration.ofMinutes(30));
  }

  private List<String> statuses() {
    return mails.of(DELIVER).stream().map(Change::orderStatus).toList();
  }

  @Test
  void resultsAreFoundByTheAction() {
    Outcome out = order().execute(HOLD.with(1), CREDIT.with(0), HOLD.with(9).follows(HOLD));

    assertEquals(List.of(10, 90), HOLD.results(out));
    assertEquals(List.of(1, 9), holds.of(TRY));
    assertEquals("credit", CREDIT.result(client.get(out.xid())));
    assertThrows(NoResult.class, () -> HOLD.result(out));
    assertThrows(NoResult.class, () -> PAY.result(out));
    assertThrows(NoResult.class, () -> CREDIT.provisional(out));
  }

  @Test
  void branchesWithStringsAreADuplicateOfTypedBranches() {
    Outcome typed =
        order().execute(HOLD.with(1), CREDIT.with(0), HOLD.with(9).follows(HOLD), save.with(7));

    client
        .transaction("order", typed.xid())
        .timeout(Duration.ofMinutes(30))
        .execute(
            Branch.tcc("stock.hold", 1),
            Branch.tcc("credit.hold", 0),
            Branch.tcc("stock.hold", 9).after("hold"),
            Branch.pivot("shop.save", 7));

    assertEquals(7, save.result(typed));
    assertEquals(List.of(1, 9), holds.of(TRY));
  }

  @Test
  void followsWithoutAnEarlierBranchSendsNothing() {
    Branch early = HOLD.with(1).follows(CREDIT);

    assertThrows(IllegalArgumentException.class, () -> order().execute(early, CREDIT.with(0)));
    assertThrows(IllegalArgumentException.class, () -> order().add(early));

    var unknown =
        assertThrows(RequestRefused.class, () -> client.get(Client.xidOf("order", buyer, 1)));
    assertEquals(new HttpError(404, "not_found"), Client.httpStatus(unknown));
  }

  @Test
  void keySelectsTheNextAttemptAfterACancel() {
    var refused = assertThrows(TransactionCancelled.class, () -> order().execute(save.with(-1)));

    try (Transaction second = order()) {
      assertEquals(20, second.add(HOLD, 2));
      assertEquals(Client.xidOf("order", buyer, 1) + "~2", second.commit().xid());
    }
    assertEquals(new HttpError(409, "cart_changed"), Client.httpStatus(refused));
  }

  @Test
  void pendingTryHasOnlyAProvisionalResultUntilTheDecision() {
    Outcome out = order().start(PAY.with(1));

    assertEquals(PAGE, PAY.provisional(out));
    assertThrows(NoResult.class, () -> PAY.result(out));
    Outcome withdrawn = client.cancel(Client.xidOf("order", buyer, 1), "withdrawn");
    assertThrows(NoResult.class, () -> PAY.provisional(withdrawn));
    assertThrows(TransactionCancelled.class, () -> order().start(PAY.with(1)));
  }

  @Test
  void wakeFindsItsActionBesideTheSameVerbAndRunsInAnAdvanceByZero() {
    String xid = order().start(VOUCHER.with(1), PLACE.with(1), PAY.with(5), save.with(1)).xid();

    isPaid = true;
    PAY.wake(client, xid);
    test.advance(Duration.ZERO);

    assertEquals(PAGE, PAY.result(client.get(xid)));
    assertNull(VOUCHER.result(client.get(xid)));
    assertEquals(List.of(5), payments.of(TRY));
    assertEquals(List.of("unpaid", "saved", "paid"), statuses());
  }

  @Test
  void unpaidOrderExpiresAtItsDeadline() {
    Branch apology =
        MAIL.with(new Change("sorry")).on(DeliverOn.CANCEL).delay(Duration.ofMinutes(15));
    String xid = order().start(HOLD.with(3), PLACE.with(1), PAY.with(1), apology).xid();

    test.advance(Duration.ofMinutes(29));
    assertEquals(Decision.UNDECIDED, client.get(xid).decision());
    test.advance(Duration.ofMinutes(2));
    assertEquals(List.of("unpaid", "expired"), statuses());
    test.advance(Duration.ofMinutes(15));

    assertEquals(List.of("unpaid", "expired", "sorry"), statuses());
    assertEquals(List.of(3), holds.of(CANCEL));
    assertEquals(List.of(), holds.of(CONFIRM));
    assertEquals(List.of(), payments.of(TRY));
  }

  @Test
  void advanceAgesTheExpiryOfAReservation() {
    String xid = order().start(SEAT.with(1), PAY.with(1)).xid();
    test.advance(Duration.ofMinutes(20));

    var late = assertThrows(RequestRefused.class, () -> client.extend(xid, Duration.ofMinutes(61)));
    client.extend(xid, Duration.ofMinutes(59));
    test.advance(Duration.ofMinutes(40));

    assertEquals(new HttpError(409, "not_extendable"), Client.httpStatus(late));
    assertEquals(State.CANCELLED, client.get(xid).state());
  }

  @Test
  void missingResultNeitherReplacesNorErasesAProvisionalResult() {
    Outcome out = order().start(SLOW.with(1), save.with(-1));
    assertThrows(NoResult.class, () -> SLOW.provisional(out));

    test.advance(Duration.ofMinutes(10));
    assertEquals(new Page("pi_2"), SLOW.provisional(client.get(out.xid())));
    isPaid = true;
    test.advance(Duration.ofMinutes(10));

    assertEquals(List.of(new Page("pi_2")), notes);
  }

  @Test
  void externalHandlerCannotPublish() {
    order().execute(EXPORT.with(1));
    test.advance(Duration.ZERO);

    assertTrue(notes.toString().contains("so it cannot publish"), notes.toString());
    assertEquals(List.of(), statuses());
  }

  @Test
  void eventOutsideOfAHandlerHasTheMapperOfTheClientAndFollowsItsCommit() throws Exception {
    try (Connection connection = database.connect()) {
      connection.setAutoCommit(false);
      Events.publish(connection, STATUS, buyer, new Change("rolled back"));
      connection.rollback();
      Events.publish(connection, STATUS, buyer, new Change("shipped 😀"));
      connection.commit();
    }
    test.advance(Duration.ZERO);

    assertEquals(List.of("shipped 😀"), statuses());
  }

  @Test
  void checkUsesTheDatabaseThatTheTryWouldUse() {
    var broken = new HikariDataSource();
    broken.setJdbcUrl("jdbc:none");
    var databases = Map.of("a", LocalTransactions.jdbc(pool), "b", LocalTransactions.jdbc(broken));
    var tenants = new Participant(client, databases, call -> call.metadata().get("tenant"));
    var pivot = tenants.localPivot("tenants.save", Integer.class, Void.class, Call::ok);

    try (var _ = test.serve(tenants)) {
      var down =
          assertThrows(
              RequestRefused.class,
              () -> order().metadata("tenant", "b").execute(HOLD.with(1), pivot.with(1)));
      assertEquals("PARTICIPANT_UNAVAILABLE", down.code());
      assertEquals(List.of(), holds.of(TRY));
      assertThrows(
          TransactionCancelled.class, () -> order().metadata("tenant", "c").execute(pivot.with(1)));
      assertFalse(order().metadata("tenant", "a").execute(pivot.with(1)).branches().isEmpty());
    }
  }

  @Test
  void advanceReportsTheErrorOfTheCoordinator() {
    assertThrows(IllegalStateException.class, () -> test.advance(Duration.ofDays(9999)));
  }
}
