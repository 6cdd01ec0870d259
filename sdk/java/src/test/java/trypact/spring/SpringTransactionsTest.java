package trypact.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import jakarta.persistence.AttributeConverter;
import jakarta.persistence.Convert;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.FlushModeType;
import jakarta.persistence.Id;
import jakarta.persistence.NamedNativeQuery;
import jakarta.persistence.NamedQuery;
import jakarta.persistence.Table;
import java.io.IOException;
import java.io.StringWriter;
import java.sql.SQLException;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import javax.sql.DataSource;
import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.annotations.Param;
import org.hibernate.Session;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.TransactionCompletionCallbacks.BeforeCompletionCallback;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.mybatis.spring.SqlSessionFactoryBean;
import org.mybatis.spring.SqlSessionTemplate;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.dao.DataIntegrityViolationException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionManager;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.interceptor.TransactionInterceptor;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import trypact.Log;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.client.RequestRefused;
import trypact.participant.Call;
import trypact.participant.Database;
import trypact.participant.Handler;
import trypact.participant.Participant;
import trypact.participant.Refuse;
import trypact.participant.Work;

/** Business code with @Transactional, JdbcTemplate, JPA and MyBatis joins the fence. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("setups")
class SpringTransactionsTest {
  @Entity
  @Table(name = "effect")
  @NamedQuery(name = "read", query = "FROM SpringTransactionsTest$Effect WHERE id = ''")
  @NamedQuery(name = "purge", query = "DELETE FROM SpringTransactionsTest$Effect WHERE id = ''")
  @NamedNativeQuery(name = "purgeInSql", query = "DELETE FROM effect WHERE id = ''")
  static class Effect {
    @Id String id;
    String xid;
  }

  /** Is always dirty, because its attribute has no {@code equals}. */
  @Entity
  @Table(name = "effect")
  static class Converted {
    @Id String id;

    @Convert(converter = TextConverter.class)
    StringWriter xid;
  }

  public static class TextConverter implements AttributeConverter<StringWriter, String> {
    @Override
    public String convertToDatabaseColumn(StringWriter text) {
      return String.valueOf(text);
    }

    @Override
    public StringWriter convertToEntityAttribute(String text) {
      return new StringWriter().append(text);
    }
  }

  interface Mapper {
    @Insert("INSERT INTO effect VALUES (#{id}, #{xid})")
    void insert(@Param("id") String id, @Param("xid") String xid);
  }

  interface Service {
    /** Writes three effects, and then throws the error unless it is null. */
    @Transactional
    void write(String xid, Exception error) throws Exception;
  }

  record Setup(
      Database database,
      PlatformTransactionManager manager,
      Service service,
      Mapper mapper,
      EntityManager entities) {}

  private static final String FAILED = "500 {'error':'handler_failed'}";
  // Of all databases, because a warning is logged once in a process.
  private static int dirtyWarnings;
  private final String xid = Database.id();
  private final Setup setup;

  SpringTransactionsTest(Setup setup) {
    this.setup = setup;
  }

  static List<Setup> setups() throws Exception {
    var setups = new ArrayList<Setup>();
    for (Database database : Database.all()) {
      var jpa = new LocalContainerEntityManagerFactoryBean();
      jpa.setDataSource(database.pool);
      jpa.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
      jpa.setManagedTypes(
          PersistenceManagedTypes.of(Effect.class.getName(), Converted.class.getName()));
      jpa.afterPropertiesSet();
      var manager = TransactionGuard.of(new JpaTransactionManager(jpa.getObject()));
      var entities = SharedEntityManagerCreator.createSharedEntityManager(jpa.getObject());
      Mapper mapper = mapper(database);
      var proxy = new ProxyFactory(service(database, mapper, entities));
      proxy.addAdvice(
          new TransactionInterceptor(
              (TransactionManager) manager, new AnnotationTransactionAttributeSource()));
      setups.add(new Setup(database, manager, (Service) proxy.getProxy(), mapper, entities));
    }
    return setups;
  }

  private static Mapper mapper(Database database) throws Exception {
    var sessions = new SqlSessionFactoryBean();
    sessions.setDataSource(database.pool);
    sessions.getObject().getConfiguration().addMapper(Mapper.class);
    return new SqlSessionTemplate(sessions.getObject()).getMapper(Mapper.class);
  }

  private static Service service(Database database, Mapper mapper, EntityManager entities) {
    return (xid, error) -> {
      new JdbcTemplate(database.pool)
          .update("INSERT INTO effect VALUES (?, ?)", Database.id(), xid);
      mapper.insert(Database.id(), xid);
      var effect = new Effect();
      effect.id = xid;
      effect.xid = xid;
      entities.persist(effect);
      if (error != null) {
        throw error;
      }
    };
  }

  private Participant participant(DataSource pool, Work<Call<Void>> handler) {
    return Database.participant(new SpringTransactions(setup.manager, pool))
        .tcc(
            "a.b",
            Void.class,
            Database.accepting(handler),
            Database.accepting(handler),
            Database.accepting(handler))
        .refuseOn(DataIntegrityViolationException.class, "DUPLICATE");
  }

  private void check(String answer, String state, Work<Call<Void>> handler) throws IOException {
    assertEquals(
        answer, Database.call(participant(setup.database.pool, handler), xid, "try", "null"));
    assertEquals(state, setup.database.state(xid));
  }

  @Test
  void allWritesCommitWithTheFenceRow() throws Exception {
    check("200 {'ok':null}", "3 TRIED", _ -> setup.service.write(xid, null));
  }

  @Test
  void refusalThroughATransactionalMethodIsStored() throws Exception {
    check("200 {'refused':'NO'}", "0 REFUSED", _ -> setup.service.write(xid, new Refuse("NO")));
  }

  @Test
  void checkedExceptionRollsBack() throws Exception {
    check(FAILED, "0 null", _ -> setup.service.write(xid, new IOException()));
  }

  @Test
  void caughtExceptionOfATransactionalMethodIsNotAnsweredAsOk() throws Exception {
    var error = new IllegalStateException();
    check(
        FAILED,
        "0 null",
        _ -> assertThrows(IllegalStateException.class, () -> setup.service.write(xid, error)));
  }

  @Test
  void violationThatJpaFindsAtTheFlushCanRefuse() throws Exception {
    setup.database.query("INSERT INTO effect VALUES ('" + xid + "', '')");
    check("200 {'refused':'DUPLICATE'}", "0 REFUSED", _ -> setup.service.write(xid, null));
  }

  /** Ignores an error that costs the transaction. On MySQL, a rollback stands for a deadlock. */
  private void loseTransaction(Call<Void> call) {
    try (var statement = call.connection().createStatement()) {
      statement.execute(setup.database.isPostgres() ? "SELECT 1 / 0" : "ROLLBACK");
      statement.execute("INSERT INTO effect VALUES ('" + Database.id() + "', '" + xid + "')");
    } catch (SQLException ignored) {
      // As an optional audit would.
    }
  }

  @Test
  void commitFailsWhenALateHookOfSpringLosesTheTransaction() throws Exception {
    DataSource pool = setup.database.pool;
    var hasReportedCommit = new AtomicBoolean();
    Handler<Void> handler =
        call -> {
          TransactionSynchronizationManager.registerSynchronization(
              new TransactionSynchronization() {
                @Override
                public void beforeCompletion() {
                  loseTransaction(call);
                }

                @Override
                public void afterCommit() {
                  hasReportedCommit.set(true);
                }
              });
          return call.ok();
        };
    var jdbc = TransactionGuard.of(new DataSourceTransactionManager(pool));
    for (var manager : List.of(jdbc, setup.manager)) {
      var participant =
          Database.participant(new SpringTransactions(manager, pool))
              .tcc("a.b", Void.class, handler, handler, handler);
      assertEquals("500", Database.call(participant, xid, "try", "null").substring(0, 3));
      assertEquals("0 null", setup.database.state(xid));
      assertFalse(hasReportedCommit.get());
    }
  }

  @Test
  void commitFailsWhenAHookOfHibernateLosesTheTransaction() throws Exception {
    Work<Call<Void>> handler =
        call -> {
          BeforeCompletionCallback audit = _ -> loseTransaction(call);
          var session = setup.entities.unwrap(SessionImplementor.class);
          session.getTransactionCompletionCallbacks().registerCallback(audit);
        };
    var participant = participant(setup.database.pool, handler);
    assertEquals("500", Database.call(participant, xid, "try", "null").substring(0, 3));
    assertEquals("0 null", setup.database.state(xid));
  }

  private void writeThenReadOnly(Runnable method) throws Exception {
    setup.service.write(xid, null);
    var template = new TransactionTemplate(setup.manager);
    template.setReadOnly(true);
    template.executeWithoutResult(_ -> method.run());
  }

  @Test
  void readOnlyMethodFailsWhenItChangesAnEntityBeforeAQuery() throws Exception {
    Runnable mask =
        () -> {
          setup.entities.find(Effect.class, xid).xid = "***";
          setup.entities.createNativeQuery("SELECT count(*) FROM effect").getSingleResult();
        };
    check(FAILED, "0 null", _ -> writeThenReadOnly(mask));
  }

  @Test
  void readOnlyMethodFailsWhenAFlushOrAnAlwaysDirtyEntityHidesItsChange() throws Exception {
    EntityManager entities = setup.entities;
    var added = new Effect();
    added.id = Database.id();
    List<Runnable> changes =
        List.of(
            () -> entities.find(Effect.class, xid).xid = "***",
            () -> entities.remove(entities.find(Effect.class, xid)),
            () -> entities.persist(added));
    List<Runnable> covers = List.of(entities::flush, () -> entities.find(Converted.class, xid));
    for (Runnable change : changes) {
      for (Runnable cover : covers) {
        Runnable method =
            () -> {
              change.run();
              cover.run();
            };
        check(FAILED, "0 null", _ -> writeThenReadOnly(method));
      }
    }
  }

  @Test
  void readOnlyMethodMayFlushTheChangesOfEarlierMethods() throws Exception {
    check(
        "200 {'ok':null}",
        "3 TRIED",
        _ -> {
          writeThenReadOnly(setup.entities::flush);
          setup.entities.createNativeQuery("DELETE FROM effect WHERE id = ''").executeUpdate();
        });
  }

  @Test
  void readOnlyMethodThatWritesWithSqlEndsAsUnderAController() throws Exception {
    var template = new TransactionTemplate(setup.manager);
    template.setReadOnly(true);
    var jdbc = new JdbcTemplate(setup.database.pool);
    EntityManager entities = setup.entities;
    String delete = "DELETE FROM effect WHERE id = ''";
    var writes =
        new ArrayList<Runnable>(
            List.of(
                () -> jdbc.update("/* audit */ " + delete),
                () -> setup.mapper.insert(Database.id(), ""),
                () -> entities.createNativeQuery(delete).executeUpdate(),
                () -> entities.createNamedQuery("purge").executeUpdate(),
                () -> entities.createNamedQuery("purgeInSql").executeUpdate(),
                // The last two statements only read, and must be accepted.
                () -> entities.createNamedQuery("read").getResultList(),
                () -> jdbc.queryForList("WITH a AS (SELECT '(UPDATE b SET' c) SELECT c FROM a")));
    if (jdbc.queryForObject("SELECT version()", String.class).startsWith("PostgreSQL")) {
      writes.add(() -> jdbc.update("WITH a AS (SELECT 1) UPDATE effect SET xid = '' WHERE false"));
      writes.add(() -> jdbc.queryForList("WITH a AS (" + delete + " RETURNING id) TABLE a"));
    }
    for (Runnable write : writes) {
      boolean commits = true;
      try {
        template.executeWithoutResult(_ -> write.run());
      } catch (RuntimeException rejected) {
        commits = false;
      }
      var participant =
          participant(
              setup.database.pool,
              _ -> {
                setup.mapper.insert(Database.id(), ""); // MyBatis now keeps its connection.
                template.executeWithoutResult(_ -> write.run());
              });

      assertEquals(
          commits ? "200 {'ok':null}" : FAILED,
          Database.call(participant, Database.id(), "try", "null"));
    }
  }

  @Test
  void readOnlyMethodWarnsOnceWhenAnEntityIsAlwaysDirty() throws Exception {
    try (var log = new Log()) {
      check(
          "200 {'ok':null}",
          "3 TRIED",
          _ -> {
            writeThenReadOnly(() -> setup.entities.find(Converted.class, xid));
            assertTrue(setup.entities.unwrap(Session.class).isDirty());
            assertEquals(FlushModeType.AUTO, setup.entities.getFlushMode());
          });
      dirtyWarnings += log.containing("Converted.xid is always dirty").size();
    }
    assertEquals(1, dirtyWarnings);
  }

  @Test
  void managerWithoutTheGuardIsRejectedAtTheStart() {
    assertThrows(
        IllegalArgumentException.class,
        () -> new SpringTransactions(new JpaTransactionManager(), setup.database.pool));
  }

  @Test
  void dataSourceOfAnotherManagerIsRejected() throws Exception {
    var other = new DelegatingDataSource(setup.database.pool);
    var participant = participant(other, _ -> setup.service.write(xid, null));
    assertEquals(
        "500 {'error':'database_unavailable'}", Database.call(participant, xid, "try", "null"));
    assertEquals("0 null", setup.database.state(xid));
  }

  @Test
  void handlerMayWaitForAnotherServiceButNotForItsOwn() throws IOException {
    var unreachable =
        Client.builder().url("http://127.0.0.1:1").requestTimeout(Duration.ZERO).build();
    check(
        "200 {'ok':null}",
        "0 TRIED",
        _ -> {
          Branch other = Branch.saga("other.b", null);
          assertThrows(RequestRefused.class, () -> unreachable.transaction("x").execute(other));
          Branch own = Branch.tcc("a.b", null);
          assertThrows(
              IllegalStateException.class, () -> unreachable.transaction("x").execute(own));
        });
  }
}
