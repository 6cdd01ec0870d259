package trypact.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_MANDATORY;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NESTED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NEVER;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRES_NEW;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_SUPPORTS;

import com.zaxxer.hikari.HikariDataSource;
import jakarta.persistence.EntityManager;
import jakarta.persistence.EntityManagerFactory;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.stream.Stream;
import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.Configuration;
import org.apache.ibatis.session.ExecutorType;
import org.apache.ibatis.session.SqlSession;
import org.apache.ibatis.session.SqlSessionFactory;
import org.apache.ibatis.session.SqlSessionFactoryBuilder;
import org.apache.ibatis.transaction.TransactionFactory;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.Version;
import org.hibernate.engine.spi.SessionImplementor;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.mybatis.spring.SqlSessionTemplate;
import org.mybatis.spring.transaction.SpringManagedTransactionFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.jdbc.datasource.DataSourceUtils;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.jdbc.datasource.TransactionAwareDataSourceProxy;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionTemplate;
import trypact.participant.Call;
import trypact.participant.Database;
import trypact.participant.Handler;
import trypact.participant.LocalTransactions;
import trypact.participant.Refuse;
import trypact.participant.Work;

/**
 * The ways from a handler to a connection or a transaction, and the fate of a row that the handler
 * writes with each. The list in docs/java/databases.md must agree with this test.
 */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("trypact.participant.Database#all")
class HandlerConnectionsTest {
  enum Fate {
    JOINS(new Seen(true, true, false)),
    FAILS(new Seen(false, false, false)),
    /** MySQL cannot prevent a commit. PostgreSQL can, so there the way only {@link #FAILS}. */
    COMMITS_AND_FAILS(new Seen(false, true, true)),
    ESCAPES(new Seen(true, true, true));

    final Seen seen;

    Fate(Seen seen) {
      this.seen = seen;
    }
  }

  /** The results of a Try whose handler returns, and of a second Try whose handler refuses. */
  record Seen(boolean succeeds, boolean hasRow, boolean hasRowAfterRefusal) {}

  /** Runs an INSERT in a handler that has the given connection. */
  interface Code {
    void run(Connection connection, String insert) throws Exception;
  }

  /** Finds another connection, starting from that of the handler. */
  interface Route {
    Connection from(Connection connection) throws Exception;
  }

  record Way(String name, Fate fate, Code code) {}

  interface Mapper {
    @Insert("${sql}")
    void run(String sql);
  }

  private final Database database;
  // Unlike the pool of the other tests, it has a second connection.
  private final HikariDataSource pool = new HikariDataSource();
  private final JdbcTemplate jdbc = new JdbcTemplate(pool);

  HandlerConnectionsTest(Database database) {
    this.database = database;
    pool.setJdbcUrl(database.toString());
    pool.setMaximumPoolSize(2);
  }

  @TestFactory
  Stream<DynamicTest> rowHasTheDocumentedFate() {
    var factory = new LocalContainerEntityManagerFactoryBean();
    factory.setDataSource(pool);
    factory.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
    factory.setManagedTypes(PersistenceManagedTypes.of());
    factory.afterPropertiesSet();
    var jdbcManager = TransactionGuard.of(new DataSourceTransactionManager(pool));
    var jpaManager = TransactionGuard.of(new JpaTransactionManager(factory.getObject()));
    var withJdbc = new SpringTransactions(jdbcManager, pool);
    var withJpa = new SpringTransactions(jpaManager, pool);

    return Stream.of(
            tests("plain JDBC", LocalTransactions.jdbc(pool), ofConnection()),
            tests("Spring JDBC", withJdbc, ofDataSource()),
            tests("Spring JDBC", withJdbc, ofManager(jdbcManager, false)),
            tests("JPA", withJpa, ofConnection()),
            tests("JPA", withJpa, ofDataSource()),
            tests("JPA", withJpa, ofManager(jpaManager, true)),
            tests("JPA", withJpa, ofEntityManager(factory.getObject())))
        .flatMap(tests -> tests)
        .onClose(pool::close);
  }

  /** Only MariaDB is tested, because the other drivers do not have this option. */
  @TestFactory
  Stream<DynamicTest> readOnlyMethodMayWriteIfMariaDbIsToldToIgnoreReadOnly() {
    pool.addDataSourceProperty("readOnlyPropagatesToServer", "false");
    var manager = TransactionGuard.of(new DataSourceTransactionManager(pool));
    Fate fate = database.toString().startsWith("jdbc:mariadb") ? Fate.JOINS : Fate.FAILS;
    var way = new Way("readOnly", fate, writeIn(manager, PROPAGATION_REQUIRED, true));

    return tests("Spring JDBC", new SpringTransactions(manager, pool), List.of(way))
        .onClose(pool::close);
  }

  private List<Way> ofConnection() {
    Route own = c -> c;
    Route ofStatement = c -> c.createStatement().getConnection();
    Route ofRows = c -> c.createStatement().executeQuery("SELECT 1").getStatement().getConnection();
    Route ofMetadata = c -> c.getMetaData().getConnection();
    Route unwrapped = c -> c.unwrap(Connection.class);
    SqlSessionFactory myBatis = myBatis(new JdbcTransactionFactory());
    return List.of(
        new Way("a statement", Fate.JOINS, writeTo(own)),
        new Way("close", Fate.JOINS, writeThen(own, Connection::close)),
        new Way("setAutoCommit(false)", Fate.JOINS, writeThen(own, c -> c.setAutoCommit(false))),
        new Way("a savepoint", Fate.JOINS, writeThen(own, c -> c.rollback(c.setSavepoint()))),
        new Way("commit", Fate.FAILS, writeThen(own, Connection::commit)),
        new Way("rollback", Fate.FAILS, writeThen(own, Connection::rollback)),
        new Way("setAutoCommit(true)", Fate.FAILS, writeThen(own, c -> c.setAutoCommit(true))),
        new Way("abort", Fate.FAILS, writeThen(own, c -> c.abort(Runnable::run))),
        new Way(
            "COMMIT in SQL",
            Fate.COMMITS_AND_FAILS,
            writeThen(own, c -> Database.query(c, "COMMIT"))),
        new Way("Statement.getConnection", Fate.JOINS, writeTo(ofStatement)),
        new Way(
            "Statement.getConnection, commit",
            Fate.FAILS,
            writeThen(ofStatement, Connection::commit)),
        new Way(
            "Statement.getConnection, close",
            Fate.JOINS,
            writeThen(ofStatement, Connection::close)),
        new Way("ResultSet.getStatement", Fate.JOINS, writeTo(ofRows)),
        new Way(
            "ResultSet.getStatement, commit",
            Fate.COMMITS_AND_FAILS,
            writeThen(ofRows, Connection::commit)),
        new Way("ResultSet.getStatement, close", Fate.FAILS, writeThen(ofRows, Connection::close)),
        new Way("getMetaData", Fate.JOINS, writeTo(ofMetadata)),
        new Way(
            "getMetaData, commit",
            Fate.COMMITS_AND_FAILS,
            writeThen(ofMetadata, Connection::commit)),
        new Way("unwrap", Fate.JOINS, writeTo(unwrapped)),
        new Way("unwrap, commit", Fate.COMMITS_AND_FAILS, writeThen(unwrapped, Connection::commit)),
        new Way("unwrap, rollback", Fate.FAILS, writeThen(unwrapped, Connection::rollback)),
        new Way(
            "JdbcTemplate on the connection",
            Fate.JOINS,
            (c, sql) -> new JdbcTemplate(new SingleConnectionDataSource(c, true)).update(sql)),
        new Way(
            "MyBatis on the connection",
            Fate.JOINS,
            (c, sql) -> write(myBatis.openSession(c), sql, _ -> {})),
        new Way(
            "MyBatis on the connection, commit",
            Fate.FAILS,
            (c, sql) -> write(myBatis.openSession(c), sql, SqlSession::commit)));
  }

  private List<Way> ofDataSource() {
    Route bound = _ -> DataSourceUtils.getConnection(pool);
    Route aware = _ -> new TransactionAwareDataSourceProxy(pool).getConnection();
    SqlSessionFactory myBatis = myBatis(new SpringManagedTransactionFactory());
    return List.of(
        new Way("JdbcTemplate", Fate.JOINS, (_, sql) -> jdbc.update(sql)),
        new Way("DataSourceUtils", Fate.JOINS, writeTo(bound)),
        new Way(
            "DataSourceUtils, commit",
            Fate.COMMITS_AND_FAILS,
            writeThen(bound, Connection::commit)),
        new Way(
            "DataSourceUtils, setAutoCommit(true)",
            Fate.COMMITS_AND_FAILS,
            writeThen(bound, c -> c.setAutoCommit(true))),
        new Way("DataSourceUtils, rollback", Fate.FAILS, writeThen(bound, Connection::rollback)),
        new Way("DataSourceUtils, close", Fate.FAILS, writeThen(bound, Connection::close)),
        new Way("TransactionAwareDataSourceProxy", Fate.JOINS, writeThen(aware, Connection::close)),
        new Way(
            "SqlSessionTemplate",
            Fate.JOINS,
            (_, sql) -> new SqlSessionTemplate(myBatis).getMapper(Mapper.class).run(sql)),
        new Way(
            "SqlSessionTemplate in batch mode",
            Fate.JOINS,
            (_, sql) ->
                new SqlSessionTemplate(myBatis, ExecutorType.BATCH)
                    .getMapper(Mapper.class)
                    .run(sql)),
        new Way(
            "SqlSessionFactory.openSession, commit",
            Fate.JOINS,
            (_, sql) -> write(myBatis.openSession(ExecutorType.BATCH), sql, SqlSession::commit)),
        new Way(
            "DataSource.getConnection",
            Fate.ESCAPES,
            writeThen(_ -> pool.getConnection(), Connection::close)));
  }

  private List<Way> ofManager(PlatformTransactionManager manager, boolean isJpa) {
    var unguarded = new DataSourceTransactionManager(pool);
    Code separate = writeIn(manager, PROPAGATION_REQUIRES_NEW, false);
    return List.of(
        new Way("REQUIRED", Fate.JOINS, writeIn(manager, PROPAGATION_REQUIRED, false)),
        new Way("SUPPORTS", Fate.JOINS, writeIn(manager, PROPAGATION_SUPPORTS, false)),
        new Way("MANDATORY", Fate.JOINS, writeIn(manager, PROPAGATION_MANDATORY, false)),
        new Way(
            "NESTED", isJpa ? Fate.FAILS : Fate.JOINS, writeIn(manager, PROPAGATION_NESTED, false)),
        new Way("NEVER", Fate.FAILS, writeIn(manager, PROPAGATION_NEVER, false)),
        new Way("REQUIRES_NEW", Fate.FAILS, separate),
        new Way("NOT_SUPPORTED", Fate.FAILS, writeIn(manager, PROPAGATION_NOT_SUPPORTED, false)),
        new Way(
            "another manager",
            Fate.FAILS,
            writeIn(TransactionGuard.of(unguarded), PROPAGATION_REQUIRED, false)),
        new Way("readOnly", Fate.FAILS, writeIn(manager, PROPAGATION_REQUIRED, true)),
        new Way(
            "readOnly with REQUIRES_NEW",
            Fate.FAILS,
            writeIn(manager, PROPAGATION_REQUIRES_NEW, true)),
        new Way(
            "readOnly with NOT_SUPPORTED",
            Fate.ESCAPES,
            writeIn(manager, PROPAGATION_NOT_SUPPORTED, true)),
        new Way(
            "REQUIRED of a manager that is no bean",
            isJpa ? Fate.COMMITS_AND_FAILS : Fate.JOINS,
            writeIn(unguarded, PROPAGATION_REQUIRED, false)),
        new Way(
            "REQUIRES_NEW of a manager that is no bean",
            isJpa ? Fate.COMMITS_AND_FAILS : Fate.ESCAPES,
            writeIn(unguarded, PROPAGATION_REQUIRES_NEW, false)),
        new Way(
            "outsideFence",
            Fate.ESCAPES,
            (c, sql) ->
                SpringTransactions.outsideFence(() -> {
                  separate.run(c, sql);
                  return null;
                })));
  }

  private List<Way> ofEntityManager(EntityManagerFactory factory) {
    EntityManager shared = SharedEntityManagerCreator.createSharedEntityManager(factory);
    SessionFactory sessions = factory.unwrap(SessionFactory.class);
    Route ofSession = _ -> shared.unwrap(Session.class).doReturningWork(own -> own);
    return List.of(
        new Way(
            "the shared EntityManager",
            Fate.JOINS,
            (_, sql) -> shared.createNativeQuery(sql).executeUpdate()),
        new Way("Session.doWork", Fate.JOINS, writeTo(ofSession)),
        new Way(
            "Session.doWork, commit",
            Fate.COMMITS_AND_FAILS,
            writeThen(ofSession, Connection::commit)),
        new Way(
            "EntityManager.getTransaction",
            Fate.FAILS,
            writeThen(ofSession, _ -> shared.getTransaction())),
        new Way(
            "Session.beginTransaction",
            // Hibernate 7 returns the active transaction.
            Version.getVersionString().startsWith("6.") ? Fate.FAILS : Fate.JOINS,
            writeThen(ofSession, _ -> shared.unwrap(Session.class).beginTransaction())),
        new Way(
            "Session.getTransaction, commit",
            Fate.COMMITS_AND_FAILS,
            writeThen(
                ofSession, _ -> shared.unwrap(SessionImplementor.class).getTransaction().commit())),
        new Way(
            "a new EntityManager or Session",
            Fate.ESCAPES,
            (_, sql) ->
                sessions.inTransaction(own -> own.createNativeMutationQuery(sql).executeUpdate())));
  }

  private Stream<DynamicTest> tests(String setup, LocalTransactions transactions, List<Way> ways) {
    return ways.stream()
        .map(way -> {
          String label = setup + ": " + way.name;
          return DynamicTest.dynamicTest(label, () -> check(label, transactions, way));
        });
  }

  private void check(String label, LocalTransactions transactions, Way way) throws Exception {
    Fate fate = way.fate == Fate.COMMITS_AND_FAILS && database.isPostgres() ? Fate.FAILS : way.fate;
    Handler<Boolean> handler =
        call -> {
          way.code.run(
              call.connection(), "INSERT INTO effect VALUES ('%s', '')".formatted(call.xid()));
          if (call.payload()) {
            throw new Refuse("NO");
          }
          return call.ok();
        };
    var participant =
        Database.participant(transactions).tcc("a.b", Boolean.class, handler, Call::ok, Call::ok);
    String accepted = Database.id();
    String refused = Database.id();

    String answer = Database.call(participant, accepted, "try", "false");
    Database.call(participant, refused, "try", "true");

    assertEquals(
        fate.seen,
        new Seen(answer.equals("200 {'ok':null}"), hasRow(accepted), hasRow(refused)),
        label);
  }

  private boolean hasRow(String id) throws SQLException {
    try (Connection connection = database.pool.getConnection()) {
      return Database.query(connection, "SELECT 1 FROM effect WHERE id = '" + id + "'") != null;
    }
  }

  private static Code writeTo(Route route) {
    return writeThen(route, _ -> {});
  }

  private static Code writeThen(Route route, Work<Connection> step) {
    return (connection, sql) -> {
      Connection found = route.from(connection);
      Database.query(found, sql);
      step.run(found);
    };
  }

  private Code writeIn(PlatformTransactionManager manager, int propagation, boolean isReadOnly) {
    var template = new TransactionTemplate(manager);
    template.setPropagationBehavior(propagation);
    template.setReadOnly(isReadOnly);
    return (_, sql) -> template.executeWithoutResult(_ -> jdbc.update(sql));
  }

  private static void write(SqlSession opened, String sql, Work<SqlSession> step) throws Exception {
    try (SqlSession session = opened) {
      session.getMapper(Mapper.class).run(sql);
      step.run(session);
    }
  }

  private SqlSessionFactory myBatis(TransactionFactory transactions) {
    var configuration = new Configuration(new Environment("test", transactions, pool));
    configuration.addMapper(Mapper.class);
    return new SqlSessionFactoryBuilder().build(configuration);
  }
}
