package trypact.spring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.baomidou.dynamic.datasource.DynamicRoutingDataSource;
import com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder;
import jakarta.persistence.EntityManager;
import java.io.IOException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.junit.jupiter.params.ParameterizedClass;
import org.junit.jupiter.params.provider.MethodSource;
import org.mybatis.spring.SqlSessionFactoryBean;
import org.mybatis.spring.SqlSessionTemplate;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DriverManagerDataSource;
import org.springframework.jdbc.datasource.LazyConnectionDataSourceProxy;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.orm.jpa.EntityManagerHolder;
import org.springframework.orm.jpa.JpaTransactionManager;
import org.springframework.orm.jpa.LocalContainerEntityManagerFactoryBean;
import org.springframework.orm.jpa.SharedEntityManagerCreator;
import org.springframework.orm.jpa.persistenceunit.PersistenceManagedTypes;
import org.springframework.orm.jpa.vendor.HibernateJpaVendorAdapter;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import org.springframework.transaction.support.TransactionTemplate;
import trypact.client.Client;
import trypact.participant.Call;
import trypact.participant.Database;
import trypact.participant.ExternalHandler;
import trypact.participant.Handler;
import trypact.participant.LocalTransactions;
import trypact.participant.Participant;
import trypact.spring.SpringTransactionsTest.Effect;
import trypact.spring.SpringTransactionsTest.Mapper;

/**
 * Behind each router, a write reaches the database that its code has selected, or its call fails.
 *
 * <p>"north" is the default and has the fence. "south" is never connected to, because a handler
 * that selects it must fail before its statement runs anywhere.
 */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@ParameterizedClass
@MethodSource("setups")
class RoutersTest {
  record Setup(DataSource router, PlatformTransactionManager manager, EntityManager entities) {}

  private static final String INSERT = "INSERT INTO effect VALUES (?, ?)";

  private final Database north = Database.all().get(0);
  private final Setup setup;
  private final JdbcTemplate jdbc;

  RoutersTest(Setup setup) {
    this.setup = setup;
    this.jdbc = new JdbcTemplate(setup.router);
  }

  static List<Setup> setups() {
    DataSource north = Database.all().get(0).pool;
    DataSource south = new DriverManagerDataSource("jdbc:unused");
    var spring =
        new AbstractRoutingDataSource() {
          @Override
          protected Object determineCurrentLookupKey() {
            return DynamicDataSourceContextHolder.peek();
          }
        };
    spring.setTargetDataSources(Map.of("north", north, "south", south));
    spring.setDefaultTargetDataSource(north);
    spring.initialize();
    var dynamic = new DynamicRoutingDataSource(List.of());
    dynamic.setPrimary("north");
    dynamic.addDataSource("north", north);
    dynamic.addDataSource("south", south);

    var setups = new ArrayList<Setup>();
    for (DataSource router : List.of(spring, new LazyConnectionDataSourceProxy(spring), dynamic)) {
      var jpa = new LocalContainerEntityManagerFactoryBean();
      jpa.setDataSource(router);
      jpa.setJpaVendorAdapter(new HibernateJpaVendorAdapter());
      jpa.setManagedTypes(PersistenceManagedTypes.of(Effect.class.getName()));
      jpa.afterPropertiesSet();
      var manager = TransactionGuard.of(new JpaTransactionManager(jpa.getObject()));
      var entities = SharedEntityManagerCreator.createSharedEntityManager(jpa.getObject());
      setups.add(new Setup(router, manager, entities));
    }
    return setups;
  }

  /** Runs code as a method with the annotation DS does. */
  private static void selecting(String name, Runnable code) {
    DynamicDataSourceContextHolder.push(name);
    try {
      code.run();
    } finally {
      DynamicDataSourceContextHolder.poll();
    }
  }

  private void transactional(Runnable code) {
    new TransactionTemplate(setup.manager).executeWithoutResult(_ -> code.run());
  }

  /** Returns the ways to write one effect for an xid. */
  private Map<String, Consumer<String>> writes() throws Exception {
    var sessions = new SqlSessionFactoryBean();
    sessions.setDataSource(setup.router);
    sessions.getObject().getConfiguration().addMapper(Mapper.class);
    Mapper mapper = new SqlSessionTemplate(sessions.getObject()).getMapper(Mapper.class);
    return Map.of(
        "JdbcTemplate", xid -> jdbc.update(INSERT, xid, xid),
        "a batch", xid -> jdbc.batchUpdate(INSERT, List.<Object[]>of(new Object[] {xid, xid})),
        "plain text", xid -> jdbc.execute(INSERT.replace("?", "'" + xid + "'")),
        "MyBatis", xid -> mapper.insert(xid, xid),
        "MyBatis in a method", xid -> transactional(() -> mapper.insert(xid, xid)),
        "JPA", this::persist,
        "a query of JPA",
            xid ->
                setup
                    .entities
                    .createNativeQuery(INSERT.replace("?", "'" + xid + "'"))
                    .executeUpdate(),
        "JPA in a method", xid -> transactional(() -> persist(xid)));
  }

  private void persist(String xid) {
    var effect = new Effect();
    effect.id = xid;
    effect.xid = xid;
    setup.entities.persist(effect);
  }

  /** Makes a Try, and returns its status with the number of effects and the fence row. */
  private String tryWith(boolean hasReplicas, Consumer<String> code) throws IOException {
    var transactions = new SpringTransactions(setup.manager, setup.router);
    var tenants =
        transactions.<String>tenants(
            DynamicDataSourceContextHolder::push, DynamicDataSourceContextHolder::poll);
    Participant participant =
        hasReplicas
            ? Database.participant(transactions.withReplicas())
            : new Participant(new Client(), tenants, _ -> "north").signingSecret(Database.SECRET);
    Handler<Void> handler = Database.accepting(call -> code.accept(call.xid()));
    participant.tcc("a.b", Void.class, handler, Call::ok, Call::ok);

    String xid = Database.id();
    String body = new String(Database.body(xid, "tcc", "try", "null"), UTF_8);
    body = hasReplicas ? body : body.replaceFirst("\\{", "{\"database\": \"north\", ");
    int status = Database.send(participant, body.getBytes(UTF_8)).status();
    return status + " " + north.state(xid);
  }

  @Test
  void writeRunsOnlyInTheDatabaseThatItHasSelected() throws Exception {
    for (boolean hasReplicas : List.of(false, true)) {
      for (var way : writes().entrySet()) {
        Consumer<String> write = way.getValue();
        String name = way.getKey() + (hasReplicas ? " with replicas" : " with tenants");
        Consumer<String> inNorth = xid -> selecting("north", () -> write.accept(xid));
        Consumer<String> inSouth = xid -> selecting("south", () -> write.accept(xid));

        assertEquals("200 1 TRIED", tryWith(hasReplicas, write), name);
        assertEquals("200 1 TRIED", tryWith(hasReplicas, inNorth), name);
        assertEquals("500 0 null", tryWith(hasReplicas, inSouth), name);
        assertEquals("500 0 null", tryWith(hasReplicas, ignoringErrors(inSouth)), name);
      }
    }
  }

  @Test
  void changeOfAnEntityFailsInAMethodThatHasSelectedAReplica() throws Exception {
    Consumer<String> change =
        xid -> {
          persist(xid);
          selecting(
              "south", () -> transactional(() -> setup.entities.find(Effect.class, xid).xid = ""));
        };
    assertEquals("500 0 null", tryWith(true, change));
  }

  private static Consumer<String> ignoringErrors(Consumer<String> code) {
    return xid -> {
      try {
        code.accept(xid);
      } catch (RuntimeException ignored) {
        // The call must fail all the same.
      }
    };
  }

  @Test
  void queryForAReplicaRunsOnThePrimaryButOneForAnotherTenantFails() throws Exception {
    Runnable query = () -> jdbc.queryForList("/* stock */ (SELECT id FROM effect LIMIT 1)");
    for (Runnable read : List.<Runnable>of(query, () -> transactional(query))) {
      assertEquals("200 0 TRIED", tryWith(true, _ -> selecting("south", read)));
      assertEquals("500 0 null", tryWith(false, _ -> selecting("south", read)));
    }
  }

  @Test
  void externalHandlerHasItsTenantButNoConnectionEvenWithOpenInView() throws Exception {
    var tenants =
        new SpringTransactions(setup.manager, setup.router)
            .<String>tenants(
                DynamicDataSourceContextHolder::push, DynamicDataSourceContextHolder::poll);
    ExternalHandler<Void> handler =
        (call, _) -> {
          transactional(() -> persist(call.xid()));
          int held = north.pool.getHikariPoolMXBean().getActiveConnections();
          return call.result(DynamicDataSourceContextHolder.peek() + held);
        };
    var participant =
        new Participant(new Client(), tenants, _ -> "north").signingSecret(Database.SECRET);
    participant.external().saga("a.b", Void.class, handler, handler);
    String body = new String(Database.body(Database.id(), "saga", "try", "null"), UTF_8);
    byte[] call = body.replaceFirst("\\{", "{\"database\": \"north\", ").getBytes(UTF_8);

    var factory = setup.entities.getEntityManagerFactory();
    try (var inView = factory.createEntityManager()) {
      TransactionSynchronizationManager.bindResource(factory, new EntityManagerHolder(inView));
      String answer = Database.describe(Database.send(participant, call));
      // This throws unless the library has bound the holder again.
      TransactionSynchronizationManager.unbindResource(factory);
      assertEquals("200 {'ok':'north0'}", answer);
    }
    assertNull(DynamicDataSourceContextHolder.peek());
  }

  @Test
  void routerThatIsNotDeclaredIsRejectedAtTheStart() {
    var transactions = new SpringTransactions(setup.manager, setup.router);
    var error =
        assertThrows(IllegalArgumentException.class, () -> Database.participant(transactions));
    assertTrue(error.getMessage().contains("transactions.tenants("), error.getMessage());
    assertThrows(IllegalArgumentException.class, () -> LocalTransactions.jdbc(setup.router));
  }
}
