package trypact.spring;

import static jakarta.persistence.LockModeType.PESSIMISTIC_WRITE;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.persistence.AttributeConverter;
import jakarta.persistence.Column;
import jakarta.persistence.Convert;
import jakarta.persistence.Embeddable;
import jakarta.persistence.Embedded;
import jakarta.persistence.Entity;
import jakarta.persistence.FetchType;
import jakarta.persistence.Id;
import jakarta.persistence.IdClass;
import jakarta.persistence.Inheritance;
import jakarta.persistence.InheritanceType;
import jakarta.persistence.JoinColumn;
import jakarta.persistence.JoinTable;
import jakarta.persistence.ManyToOne;
import jakarta.persistence.MappedSuperclass;
import jakarta.persistence.OneToMany;
import jakarta.persistence.OneToOne;
import jakarta.persistence.SecondaryTable;
import jakarta.persistence.Table;
import jakarta.persistence.Version;
import java.io.Serializable;
import java.io.StringWriter;
import java.math.BigDecimal;
import java.sql.Blob;
import java.sql.Clob;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.hibernate.SessionFactory;
import org.hibernate.annotations.Any;
import org.hibernate.annotations.AnyDiscriminatorValue;
import org.hibernate.annotations.AnyKeyJavaClass;
import org.hibernate.annotations.JdbcTypeCode;
import org.hibernate.annotations.NotFound;
import org.hibernate.annotations.NotFoundAction;
import org.hibernate.annotations.SQLRestriction;
import org.hibernate.type.SqlTypes;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.hibernate.HibernateTransactionManager;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import trypact.Operation;
import trypact.participant.Call;
import trypact.participant.Database;
import trypact.participant.Handler;
import trypact.participant.Key;
import trypact.participant.Refuse;

/** A handler loses no update of an entity, and a correct handler keeps its result. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("setups")
class StaleEntitiesTest extends EntityHandlers {
  @Entity(name = "purse")
  @Inheritance(strategy = InheritanceType.JOINED)
  static class Purse {
    @Id int id;
    int cents;
    BigDecimal rate;
    Float score;
    Instant seen;
    @Embedded Limits limits;

    @JdbcTypeCode(SqlTypes.JSON)
    Map<String, Object> extra;

    @Convert(converter = SpringTransactionsTest.TextConverter.class)
    StringWriter note;

    @ManyToOne(fetch = FetchType.LAZY)
    Purse parent;

    @OneToMany(mappedBy = "parent")
    List<Purse> children;
  }

  @Embeddable
  static class Limits {
    Integer daily;
  }

  @Entity(name = "savings")
  static class Savings extends Purse {
    int bonus;
  }

  /** This class deliberately has no {@code equals}. */
  static class SeatId implements Serializable {
    int line = 1;
    int place = 2;
  }

  @Entity(name = "seat")
  @IdClass(SeatId.class)
  @SQLRestriction("sold >= 0")
  static class Seat {
    @Id int line;
    @Id int place;
    int sold;
    @Version int version;
  }

  @MappedSuperclass
  static class Numbered {
    @Id int id;
  }

  /** This class deliberately has no {@code equals}. */
  static class Guest {
    public String name;
  }

  @Entity(name = "ticket")
  static class Ticket extends Numbered {
    int scans;
    @ManyToOne Seat seat;

    @JdbcTypeCode(SqlTypes.JSON)
    Guest guest;
  }

  @Entity
  @Table(name = "shown")
  static class Shown {
    @Id int id;
    int cents;
  }

  @Entity(name = "voucher")
  @Inheritance(strategy = InheritanceType.TABLE_PER_CLASS)
  static class Voucher {
    @Id int id;
    int uses;
  }

  @Entity(name = "gift")
  static class Gift extends Voucher {}

  @Entity(name = "notary")
  static class Notary {
    @Id int id;

    @Column(unique = true)
    String code;
  }

  /** Has the attributes that a plain comparison of columns would miss. */
  @Entity(name = "deed")
  @SecondaryTable(name = "deed_extra")
  static class Deed {
    @Id int id;
    int copies;
    Clob wording;
    Blob scan;

    @Column(table = "deed_extra")
    Integer fee;

    @ManyToOne
    @JoinColumn(name = "by_code", referencedColumnName = "code")
    Notary byCode;

    @ManyToOne
    @NotFound(action = NotFoundAction.IGNORE)
    Notary perhaps;

    @ManyToOne
    @JoinTable(name = "deed_witness", joinColumns = @JoinColumn(name = "deed_id"))
    Notary witness;

    @OneToOne Notary keeper;

    @Any
    @AnyKeyJavaClass(Integer.class)
    @AnyDiscriminatorValue(discriminator = "notary", entity = Notary.class)
    @AnyDiscriminatorValue(discriminator = "purse", entity = Purse.class)
    @Column(name = "subject_type")
    @JoinColumn(name = "subject_id")
    Object subject;
  }

  @Entity(name = "stamp")
  static class Stamp {
    @Id int id;
    int uses;

    @Convert(converter = SaltingConverter.class)
    StringWriter secret;
  }

  /** No two of its values are equal, in either form. */
  static class SaltingConverter implements AttributeConverter<StringWriter, String> {
    private static final AtomicInteger SALTS = new AtomicInteger();

    @Override
    public String convertToDatabaseColumn(StringWriter secret) {
      return "salt " + SALTS.incrementAndGet();
    }

    @Override
    public StringWriter convertToEntityAttribute(String stored) {
      return new StringWriter();
    }
  }

  private static final String DEBIT = "UPDATE purse SET cents = cents - 10";

  StaleEntitiesTest(Setup setup) {
    super(setup);
  }

  static Stream<Setup> setups() {
    return Database.all().stream()
        .map(database ->
            setUp(
                database,
                Purse.class,
                Savings.class,
                Seat.class,
                Ticket.class,
                Shown.class,
                Voucher.class,
                Gift.class,
                Deed.class,
                Notary.class,
                Stamp.class));
  }

  @BeforeEach
  void insertRows() {
    database.query("UPDATE purse SET parent_id = NULL");
    Stream.of("ticket", "savings", "purse", "seat", "voucher", "gift")
        .forEach(table -> database.query("DELETE FROM " + table));
    String columns = "purse (id, cents, rate, score, extra, note, daily, parent_id)";
    String values = "INSERT INTO %s VALUES (%d, 100, 0.5, 0.1, '{\"a\": [1.5]}', '', 5, %s)";
    database.query(values.formatted(columns, 2, "NULL"));
    database.query(values.formatted(columns, 1, "2"));
    database.query("INSERT INTO voucher (id, uses) VALUES (1, 0)");
    database.query("INSERT INTO gift (id, uses) VALUES (2, 0)");
    database.query("INSERT INTO savings (id, bonus) VALUES (2, 100)");
    database.query("INSERT INTO seat (line, place, sold, version) VALUES (1, 2, 0, 0)");
    database.query("INSERT INTO ticket (id, scans, guest) VALUES (1, 0, '{\"name\": \"Ada\"}')");
  }

  private void check(int expectedRuns, int cents, Runnable handler) throws Exception {
    check(expectedRuns, "SELECT cents FROM purse WHERE id = 1", "" + cents, handler);
  }

  private Purse purse() {
    return entities.find(Purse.class, 1);
  }

  // ------------------------------------------------------------ concurrent changes

  @Test
  void handlerRunsAgainWhenItsRowHasChanged() throws Exception {
    check(2, 89, () -> interfering(DEBIT, purse()).cents--);
    check(2, 78, () -> transactional(() -> interfering(DEBIT, purse()).cents--));
  }

  @Test
  void effectOfACompletionRunsAgain() throws Exception {
    String xid = Database.id();
    var participant =
        Database.participant(new SpringTransactions(setup.manager(), setup.pool()))
            .tcc("a.b", Void.class, Call::pending, Call::ok, Call::ok);
    Database.call(participant, xid, "try", "null");

    participant.complete(
        new Key(xid, "b", Operation.TRY),
        null,
        _ -> {
          runs.incrementAndGet();
          return interfering(DEBIT, purse()).cents-- > 0;
        });

    assertEquals("89", database.query("SELECT cents FROM purse WHERE id = 1"));
  }

  @Test
  void lockAfterTheLoadIsNotTrusted() throws Exception {
    check(
        2,
        89,
        () -> {
          Purse purse = interfering(DEBIT, purse());
          entities.lock(purse, PESSIMISTIC_WRITE);
          purse.cents--;
        });
  }

  @Test
  void refusalOfAStaleRunDoesNotCount() throws Exception {
    check(
        2,
        89,
        () -> {
          transactional(() -> interfering(DEBIT, purse()).cents--);
          if (purse().cents == 99) {
            throw new Refuse("STALE");
          }
        });
  }

  @Test
  void changeOfAnyKindOfAttributeIsNotOverwritten() throws Exception {
    var changes = Map.of("daily", "6", "parent_id", "1", "note", "'7'", "extra", "'{}'");
    for (var change : changes.entrySet()) {
      String update = "UPDATE purse SET %s = %s".formatted(change.getKey(), change.getValue());
      String query = "SELECT %s FROM purse WHERE id = 1".formatted(change.getKey());
      String value = change.getValue().replace("'", "");
      check(2, query, value, () -> interfering(update, purse()).cents--);
    }
  }

  @Test
  void changeOfAReferenceWithTwoColumnsOrOfADocumentIsNotOverwritten() throws Exception {
    for (String change : List.of("seat_line = 1, seat_place = 2", "guest = '{}'")) {
      String update = "UPDATE ticket SET " + change;
      check(
          2,
          "SELECT seat_place FROM ticket",
          "2",
          () -> interfering(update, entities.find(Ticket.class, 1)).scans++);
    }
    check(1, "SELECT scans FROM ticket", "3", () -> entities.find(Ticket.class, 1).scans++);
  }

  @Test
  void changeOfALargeObjectOrOfAnUnusualReferenceIsNotOverwritten() throws Exception {
    database.query("INSERT INTO notary (id, code) VALUES (1, 'a'), (2, 'b')");
    database.query("INSERT INTO deed (id, copies) VALUES (1, 0)");
    String large = database.isPostgres() ? "lo_from_bytea(0, '%s')" : "'%s'";
    List<String> changes =
        List.of(
            "UPDATE deed SET wording = " + large.formatted("one"),
            "UPDATE deed SET wording = " + large.formatted("two"),
            "UPDATE deed SET scan = " + large.formatted("one"),
            "UPDATE deed SET scan = " + large.formatted("two"),
            "INSERT INTO deed_extra (id, fee) VALUES (1, 1)",
            "UPDATE deed_extra SET fee = 2",
            "UPDATE deed SET by_code = 'a'",
            "UPDATE deed SET by_code = 'b'",
            "UPDATE deed SET perhaps_id = 1",
            "UPDATE deed SET perhaps_id = 2",
            "INSERT INTO deed_witness (deed_id, witness_id) VALUES (1, 1)",
            "UPDATE deed_witness SET witness_id = 2",
            "UPDATE deed SET keeper_id = 1",
            "UPDATE deed SET keeper_id = 2",
            "UPDATE deed SET subject_type = 'notary', subject_id = 2",
            "UPDATE deed SET subject_id = 1",
            "UPDATE deed SET subject_type = 'purse'",
            "UPDATE deed SET by_code = NULL");
    int copies = 0;
    for (String change : changes) {
      Runnable copy = () -> entities.find(Deed.class, 1).copies++;
      Runnable late = () -> interfering(change, entities.find(Deed.class, 1)).copies++;
      assertEquals(List.of(2, 1), List.of(run(late), run(copy)), change);
      assertEquals("" + (copies += 2), database.query("SELECT copies FROM deed"));
    }
    String wording = database.isPostgres() ? "encode(lo_get(wording), 'escape')" : "wording";
    assertEquals("two", database.query("SELECT %s FROM deed".formatted(wording)));
  }

  @Test
  void mergeOfADetachedEntityLosesNoUpdate() throws Exception {
    check(2, 80, () -> debitDetached(interfering(DEBIT, purse())));
    check(1, 70, () -> debitDetached(purse()));
  }

  @Test
  void mergeLosesNoUpdateAfterAScanOfAnotherEntity() throws Exception {
    String seats =
        IntStream.range(2, 10_002)
            .mapToObj("(%d, 2, 0, 0)"::formatted)
            .collect(Collectors.joining(", "));
    database.query("INSERT INTO seat (line, place, sold, version) VALUES " + seats);
    check(
        2,
        80,
        () -> {
          entities.createQuery("from seat", Seat.class).getResultList();
          debitDetached(interfering(DEBIT, purse()));
        });
  }

  /** Spring Data does this in a query with {@code clearAutomatically}, and then in {@code save}. */
  private void debitDetached(Purse purse) {
    entities.clear();
    purse.cents -= 10;
    entities.merge(purse);
  }

  @Test
  void handlerRunsAgainUnderAHibernateTransactionManager() throws Exception {
    var sessions = entities.getEntityManagerFactory().unwrap(SessionFactory.class);
    var manager = TransactionGuard.of(new HibernateTransactionManager(sessions));
    var debits = SharedEntityManagerCreator.createSharedEntityManager(sessions);
    Handler<Void> handler =
        Database.accepting(_ -> {
          runs.incrementAndGet();
          interfering(DEBIT, debits.find(Purse.class, 1)).cents--;
        });
    var participant =
        Database.participant(new SpringTransactions(manager, setup.pool()))
            .tcc("a.b", Void.class, handler, handler, handler);

    assertEquals(OK, Database.call(participant, Database.id(), "try", "null"));
    assertEquals("89", database.query("SELECT cents FROM purse WHERE id = 1"));
  }

  @Test
  void changeOfAnInheritedEntityIsNotLost() throws Exception {
    String reward = "UPDATE savings SET bonus = bonus + 10";
    check(
        2,
        "SELECT bonus FROM savings",
        "111",
        () -> interfering(reward, entities.find(Savings.class, 2)).bonus++);
  }

  @Test
  void changeOfAnEntityWithATablePerClassIsNotLost() throws Exception {
    for (var table : Map.of("voucher", 1, "gift", 2).entrySet()) {
      String use = "UPDATE %s SET uses = uses + 10".formatted(table.getKey());
      String uses = "SELECT uses FROM " + table.getKey();
      Supplier<Voucher> load = () -> entities.find(Voucher.class, table.getValue());
      check(2, uses, "11", () -> interfering(use, load.get()).uses++);
      check(1, uses, "12", () -> load.get().uses++);
      runConcurrently(() -> load.get().uses++);
      assertEquals("36", database.query(uses));
    }
  }

  @Test
  void lockOfAUnionIsNotTrusted() throws Exception {
    Supplier<Voucher> lock = () -> entities.find(Voucher.class, 2, PESSIMISTIC_WRITE);
    try {
      transactional(lock::get);
    } catch (RuntimeException rejected) {
      // PostgreSQL rejects this lock outside of a handler too, and MySQL that of Hibernate 7.
      assertTrue(database.isPostgres() || rejected.toString().contains("multiple locking clauses"));
      return;
    }
    runConcurrently(() -> lock.get().uses++);
    assertEquals("24", database.query("SELECT uses FROM gift"));
  }

  @Test
  void changeInAListenerOfTheCommitIsNotLost() throws Exception {
    Runnable debit = () -> interfering(DEBIT, purse()).cents--;
    check(2, 89, () -> beforeCommit(debit));
    check(2, 78, () -> beforeCommit(() -> List.of(debit, entities::flush).forEach(Runnable::run)));
    check(1, 77, () -> beforeCommit(() -> purse().cents--));
    runConcurrently(() -> beforeCommit(() -> purse().cents--));
    assertEquals("53", database.query("SELECT cents FROM purse WHERE id = 1"));
  }

  private static void beforeCommit(Runnable listener) {
    TransactionSynchronizationManager.registerSynchronization(
        new TransactionSynchronization() {
          @Override
          public void beforeCommit(boolean isReadOnly) {
            listener.run();
          }
        });
  }

  @Test
  void versionConflictRunsTheHandlerAgain() throws Exception {
    String sale = "UPDATE seat SET sold = sold + 10, version = version + 1";
    check(
        2,
        "SELECT sold FROM seat",
        "11",
        () -> interfering(sale, entities.find(Seat.class, new SeatId())).sold++);
  }

  @Test
  void deletedEntityIsPaidOutWithItsLatestBalance() throws Exception {
    var paid = new AtomicInteger();
    check(
        2,
        "SELECT cents FROM purse WHERE id = 1",
        "null",
        () -> {
          paid.set(interfering(DEBIT, purse()).cents);
          entities.remove(purse());
        });
    assertEquals(90, paid.get());
  }

  @Test
  void hotRowLosesNoUpdateWithoutALockOrWithAnEarlyUnlock() throws Exception {
    var mutex = new ReentrantLock();
    Runnable debit = () -> transactional(() -> purse().cents--);
    Runnable reward = () -> entities.find(Savings.class, 2).bonus++;
    Runnable earlyUnlock =
        () -> {
          mutex.lock();
          try {
            debit.run();
          } finally {
            mutex.unlock();
          }
        };
    runConcurrently(debit);
    runConcurrently(earlyUnlock);
    runConcurrently(reward);
    assertEquals("52", database.query("SELECT cents FROM purse WHERE id = 1"));
    assertEquals("124", database.query("SELECT bonus FROM savings"));
  }

  /** For an outer join, Hibernate may lock rows only after it has read them, or not at all. */
  @Test
  void hotRowLosesNoUpdateWhenItsLockingQueryHasAJoin() throws Exception {
    String fetch = "from purse p left join fetch p.parent where p.id = 1";
    runConcurrently(() -> entities.find(Purse.class, 1, PESSIMISTIC_WRITE).cents--);
    runConcurrently(() -> ((Savings) entities.find(Purse.class, 2, PESSIMISTIC_WRITE)).bonus++);
    runConcurrently(() -> {
      var query = entities.createQuery(fetch, Purse.class).setLockMode(PESSIMISTIC_WRITE);
      query.getSingleResult().parent.cents--;
    });
    String cents = "SELECT cents FROM purse WHERE id = ";
    assertEquals(
        List.of("76", "124", "76"),
        Stream.of(cents + 1, "SELECT bonus FROM savings", cents + 2).map(database::query).toList());
  }

  @Test
  void rerunDoesNotDeadlockWithALockBetweenTheLoadAndTheWrite() throws Exception {
    runConcurrently(() -> {
      Purse purse = purse();
      sql("UPDATE seat SET sold = sold + 1");
      purse.cents--;
    });
    assertEquals("76", database.query("SELECT cents FROM purse WHERE id = 1"));
  }

  // ------------------------------------------------------------ correct handlers

  @Test
  void entityThatWasLoadedWithALockIsNotCompared() throws Exception {
    STATEMENTS.clear();
    check(
        1,
        "SELECT sold FROM seat",
        "1",
        () -> entities.find(Seat.class, new SeatId(), PESSIMISTIC_WRITE).sold++);
    assertEquals(2, STATEMENTS.size(), STATEMENTS.toString());
  }

  @Test
  void valuesThatTheDatabaseRoundsCauseNoSecondRun() throws Exception {
    Runnable change =
        () -> {
          Purse purse = purse();
          purse.cents--;
          purse.rate = new BigDecimal("1.005").add(purse.rate);
          purse.score = 1f / purse.cents;
          purse.seen = Instant.ofEpochSecond(1_000_000, purse.cents);
          purse.extra = Map.of("z", 0.1, "a", List.of(purse.cents));
        };
    Runnable twice = () -> List.of(change, change).forEach(this::transactional);
    check(1, 98, twice);
    check(1, 96, twice);
  }

  @Test
  void documentWithoutEqualsAndEmptyReferenceCauseNoSecondRun() throws Exception {
    check(1, "SELECT scans FROM ticket", "1", () -> entities.find(Ticket.class, 1).scans++);
  }

  @Test
  void handlerRunsAgainWhenAnEmptyReferenceIsSet() throws Exception {
    String seat = "UPDATE ticket SET seat_line = 1, seat_place = 2";
    Runnable scan = () -> interfering(seat, entities.find(Ticket.class, 1)).scans++;
    check(2, "SELECT seat_place FROM ticket", "2", scan);
    check(1, "SELECT scans FROM ticket", "2", () -> entities.find(Ticket.class, 1).scans++);
  }

  @Test
  void ownChangeOfALoadedRowCostsOneMoreRunButKeepsTheResult() throws Exception {
    Runnable handler =
        () -> {
          Purse purse = purse();
          sql(DEBIT + " WHERE id = 1");
          purse.cents--;
        };
    check(2, 99, handler);
    check(2, 98, () -> transactional(handler));
  }

  @Test
  void ownChangeOfALoadedRowDoesNotDeadlockWithAMutex() throws Exception {
    var mutex = new ReentrantLock();
    runConcurrently(() -> {
      mutex.lock();
      TransactionSynchronizationManager.registerSynchronization(
          new TransactionSynchronization() {
            @Override
            public void afterCompletion(int status) {
              mutex.unlock();
            }
          });
      transactional(() -> {
        Purse purse = purse();
        sql(DEBIT + " WHERE id = 1");
        purse.cents--;
      });
    });
    assertEquals("76", database.query("SELECT cents FROM purse WHERE id = 1"));
  }

  @Test
  void rowThatTheHandlerInsertsWithANewKeyCostsOneMoreRun() throws Exception {
    check(
        2,
        "SELECT sum(cents) FROM purse WHERE id > 10",
        "49",
        () -> {
          int id = 10 + runs.get();
          sql("INSERT INTO purse (id, cents) VALUES (" + id + ", 50)");
          Purse purse = entities.find(Purse.class, id);
          sql(DEBIT + " WHERE id = " + id);
          purse.cents--;
        });
  }

  @Test
  void valueThatDiffersInEachReadDoesNotRepeatAHandlerForEver() throws Exception {
    check(
        2,
        "SELECT sum(uses) FROM stamp",
        "1",
        () -> {
          sql("INSERT INTO stamp (id, uses, secret) VALUES (%s, 0, '')".formatted(runs));
          entities.find(Stamp.class, runs.get()).uses++;
        });
  }

  @Test
  void ownChangeOfAnotherRowInEachRunCostsTwoMoreRuns() throws Exception {
    database.query("INSERT INTO purse (id, cents) VALUES (11, 50), (12, 50), (13, 50), (14, 50)");
    check(
        3,
        "SELECT sum(cents) FROM purse WHERE id > 10",
        "199",
        () -> {
          int id = 10 + runs.get();
          Purse purse = entities.find(Purse.class, id);
          sql(DEBIT + " WHERE id = " + id);
          purse.cents--;
        });
  }

  @Test
  void rowThatARestrictionHidesCostsOneMoreRun() throws Exception {
    database.query("UPDATE seat SET sold = -1");
    check(
        2,
        "SELECT sold FROM seat",
        "0",
        () -> {
          var query = entities.createNativeQuery("SELECT * FROM seat", Seat.class);
          ((Seat) query.getSingleResult()).sold++;
        });
  }

  @Test
  void viewThatCannotBeLockedCostsOneMoreRun() throws Exception {
    if (!database.isPostgres()) {
      return; // MySQL accepts a lock on every view.
    }
    database.query(
        """
        DROP TABLE shown;
        CREATE VIEW shown AS SELECT id, cents FROM purse GROUP BY id;
        CREATE RULE put AS ON UPDATE TO shown DO INSTEAD
          UPDATE purse SET cents = NEW.cents WHERE id = OLD.id\
        """);
    check(2, 99, () -> entities.find(Shown.class, 1).cents--);
  }
}
