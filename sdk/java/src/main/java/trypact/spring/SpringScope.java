package trypact.spring;

import static org.springframework.transaction.TransactionDefinition.ISOLATION_DEFAULT;
import static org.springframework.transaction.TransactionDefinition.ISOLATION_SERIALIZABLE;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRES_NEW;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Objects;
import java.util.concurrent.Callable;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.interceptor.TransactionAttribute;
import trypact.Refusal;
import trypact.Transactions;
import trypact.internal.Interruptions;
import trypact.internal.Routines;

/**
 * The fence's transaction on one thread. A transactional method that would mean something else in
 * it than under a controller fails the call, even if the handler catches the exception.
 */
final class SpringScope {
  static final ThreadLocal<SpringScope> CURRENT = new ThreadLocal<>();

  private static final String POSTGRES_WRITES =
      "SELECT 'rows', sum(n_tup_ins + n_tup_upd + n_tup_del) FROM pg_stat_xact_user_tables";
  private static final String MYSQL_WRITES =
      "SHOW SESSION STATUS WHERE Variable_name REGEXP '^Com_(insert|update|delete|replace)'";
  private static final String READ_ONLY =
      "is readOnly, but has changed a row or an entity, which the fence would commit; remove the"
          + " change or readOnly";
  private static final String IN_MONITOR =
      "writes inside the synchronized code of %s, which releases its lock before the fence commits,"
          + " so concurrent calls would lose updates; replace synchronized with a conditional"
          + " UPDATE or SELECT ... FOR UPDATE";
  private static final String USE_DEFINITION =
      "; return it for this action from the third argument of SpringTransactions";

  /**
   * An outermost method, which would have a transaction of its own under a controller.
   *
   * @param ifWritten why the method must change no row; null if it may
   */
  private record Method(
      TransactionDefinition definition, Object status, String ifWritten, long writesBefore) {}

  private final PlatformTransactionManager manager;
  private final TransactionDefinition definition;
  private final TransactionStatus status;
  private final Connection connection;
  private final RouterCheck routing;
  private final Interruptions interruptions;
  private Method running;
  private TransactionDefinition lastCommitted;
  // The status of an open transaction that is separate from the fence's.
  private Object separate;
  private RuntimeException violation;
  private boolean permitsSeparate;

  SpringScope(
      PlatformTransactionManager manager,
      TransactionDefinition definition,
      TransactionStatus status,
      ConnectionHolder holder,
      RouterCheck routing) {
    this.manager = targetOf(manager);
    this.definition = definition;
    this.status = status;
    this.connection = holder.getConnection();
    this.routing = routing;
    interruptions = new Interruptions(connection);
    routing.watch(
        holder,
        this.manager,
        () -> {
          throw reject(running == null ? definition : running.definition, routing.problem());
        });
  }

  <T> T run(Transactions.Work<T> work) throws Exception {
    CURRENT.set(this);
    try {
      return work.run(connection);
    } catch (Refusal refusal) {
      if (refusal.getCause() instanceof RuntimeException cause
          && lastCommitted instanceof TransactionAttribute attribute
          && !attribute.rollbackOn(cause)) {
        throw reject(
            attribute,
            "keeps its writes with noRollbackFor, but a refusal undoes them;"
                + " to accept that, catch the exception and throw a Refusal");
      }
      throw violation == null ? refusal : violation;
    } finally {
      CURRENT.remove();
      routing.close();
    }
  }

  <T> T permitSeparate(Callable<T> code) throws Exception {
    boolean before = permitsSeparate;
    permitsSeparate = true;
    try {
      return code.call();
    } finally {
      permitsSeparate = before;
    }
  }

  /** Ends a handler that has returned. */
  void flush() {
    if (violation != null) {
      throw violation;
    }
    if (status.isRollbackOnly()) {
      throw reject(
          definition,
          "is rollback-only, because a method has failed in it; throw a"
              + " Refusal, or give that method the propagation NESTED");
    }
    status.flush();
  }

  /** Receives each call of a guarded transaction manager. */
  static Object intercept(MethodInvocation call) throws Throwable {
    SpringScope scope = CURRENT.get();
    if (scope == null) {
      return call.proceed();
    }
    return switch (call.getMethod().getName()) {
      case "getTransaction" -> scope.begin(call);
      case "commit", "rollback" -> scope.end(call);
      default -> call.proceed();
    };
  }

  private Object begin(MethodInvocation call) throws Throwable {
    var wanted =
        Objects.requireNonNullElse(
            (TransactionDefinition) call.getArguments()[0], TransactionDefinition.withDefaults());
    int propagation = wanted.getPropagationBehavior();
    if (separate != null
        || targetOf(call.getThis()) != manager
        || propagation == PROPAGATION_REQUIRES_NEW
        || propagation == PROPAGATION_NOT_SUPPORTED) {
      if (!permitsSeparate && !wanted.isReadOnly()) {
        throw reject(
            wanted,
            "would write outside of the fence, and again in each repeated call;"
                + " let it join, make it readOnly, or call it in SpringTransactions.outsideFence");
      }
      Object begun = call.proceed();
      separate = Objects.requireNonNullElse(separate, begun);
      return begun;
    }
    boolean isElsewhere = routing.selectsOtherDatabase();
    if (isElsewhere && !routing.permitsQueries()) {
      throw reject(wanted, routing.problem());
    }
    if (running != null || propagation == TransactionDefinition.PROPAGATION_SUPPORTS) {
      return call.proceed(); // This method begins no transaction under a controller either.
    }
    checkAttributes(wanted);
    String ifWritten = problemOfWrites(wanted, isElsewhere);
    long writes = 0;
    if (ifWritten != null) {
      status.flush();
      writes = countWrites();
    }
    running = new Method(wanted, call.proceed(), ifWritten, writes);
    lastCommitted = null;
    return running.status;
  }

  /** Returns why an outermost method that begins now must change no row, or null if it may. */
  private String problemOfWrites(TransactionDefinition wanted, boolean isElsewhere) {
    if (wanted.isReadOnly()) {
      return READ_ONLY;
    }
    if (isElsewhere) {
      return routing.problem();
    }
    return Monitors.findHolder().map(IN_MONITOR::formatted).orElse(null);
  }

  private void checkAttributes(TransactionDefinition wanted) throws SQLException {
    if (wanted.getIsolationLevel() != ISOLATION_DEFAULT) {
      // REPEATABLE READ does not replace READ COMMITTED: it misses the rows that a lock waited for.
      int level = connection.getTransactionIsolation();
      if (level != wanted.getIsolationLevel() && level != ISOLATION_SERIALIZABLE) {
        throw reject(wanted, "needs another isolation level than the fence's" + USE_DEFINITION);
      }
    }
    int seconds = definition.getTimeout();
    if (wanted.getTimeout() >= 0 && (seconds < 0 || seconds > wanted.getTimeout())) {
      throw reject(wanted, "needs a shorter timeout than the fence's" + USE_DEFINITION);
    }
  }

  private Object end(MethodInvocation call) throws Throwable {
    var ended = (TransactionStatus) call.getArguments()[0];
    if (ended.hasSavepoint() && separate == null && call.getMethod().getName().equals("rollback")) {
      keepInterruption();
    }
    if (ended == separate) {
      separate = null;
    } else if (running != null && ended == running.status) {
      try {
        if (call.getMethod().getName().equals("commit") && !ended.isRollbackOnly()) {
          commitMethod();
        }
      } catch (RuntimeException | SQLException error) {
        manager.rollback(ended);
        throw error;
      } finally {
        running = null;
      }
    }
    return call.proceed();
  }

  /** Keeps a deadlock or a lock timeout of a NESTED method, whose rollback leaves no trace. */
  private void keepInterruption() {
    SQLException caught = interruptions.readLastError();
    if (caught != null && violation == null) {
      violation = new IllegalStateException("a NESTED method was interrupted", caught);
    }
  }

  /** Flushes as a commit would, so that later SQL reads the writes, and violations arise here. */
  private void commitMethod() throws SQLException {
    status.flush();
    if (running.ifWritten != null && countWrites() != running.writesBefore) {
      throw reject(running.definition, running.ifWritten);
    }
    lastCommitted = running.definition;
  }

  /** Reads the session's counters, because MySQL cannot make an open transaction read-only. */
  private long countWrites() throws SQLException {
    String query = Routines.isPostgres(connection) ? POSTGRES_WRITES : MYSQL_WRITES;
    try (var statement = connection.createStatement();
        var rows = statement.executeQuery(query)) {
      long count = 0;
      while (rows.next()) {
        count += rows.getLong(2);
      }
      return count;
    }
  }

  private RuntimeException reject(TransactionDefinition subject, String problem) {
    String name = Objects.requireNonNullElse(subject.getName(), "a handler's transaction");
    violation = new IllegalTransactionStateException(name + " " + problem);
    return violation;
  }

  private static PlatformTransactionManager targetOf(Object manager) {
    Object target = AopProxyUtils.getSingletonTarget(manager);
    return target == null ? (PlatformTransactionManager) manager : targetOf(target);
  }
}
