package trypact.spring;

import static org.springframework.transaction.TransactionDefinition.ISOLATION_DEFAULT;
import static org.springframework.transaction.TransactionDefinition.ISOLATION_SERIALIZABLE;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_NOT_SUPPORTED;
import static org.springframework.transaction.TransactionDefinition.PROPAGATION_REQUIRES_NEW;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.Callable;
import org.aopalliance.intercept.MethodInvocation;
import org.springframework.aop.framework.AopProxyUtils;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.IllegalTransactionStateException;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.interceptor.TransactionAttribute;
import trypact.internal.Warnings;
import trypact.internal.jdbc.Interruptions;
import trypact.participant.LocalTransactions;
import trypact.participant.Refuse;

/**
 * The fence's transaction on one thread. A transactional method that would mean something else in
 * it than under a controller fails the call, even if the handler catches the exception.
 *
 * <p>A monitor or an ignored timeout may be harmless. So they fail only a Try that can be
 * cancelled, and cause a warning in the other calls, which the coordinator would retry forever. For
 * the same reason, the SQL of a readOnly method is checked only in such a Try.
 */
final class SpringScope {
  // A subtask would inherit a ScopedValue, but not the transaction, which Spring binds to a thread.
  static final ThreadLocal<SpringScope> CURRENT = new ThreadLocal<>();

  private static final String READ_ONLY =
      "is readOnly, but has changed an entity, which the fence would commit; remove the"
          + " change or readOnly";
  private static final String WRITES_IN_READ_ONLY =
      "is readOnly, but sends a statement that writes; remove the statement or readOnly";
  private static final String IN_MONITOR =
      "runs inside the synchronized code of %s, which releases its lock before the fence commits,"
          + " so concurrent calls can lose updates; replace synchronized with a conditional"
          + " UPDATE or SELECT ... FOR UPDATE";
  private static final String USE_DEFINITION =
      "; return it for this action from the third argument of SpringTransactions";

  /** An outermost method, which would have a transaction of its own under a controller. */
  private record Method(TransactionDefinition definition, Object status, Ban ban) {}

  /** The writes that a method must not make, and the reason. */
  private record Ban(Writes writes, String problem) {
    static final Ban NONE = new Ban(Writes.UNWATCHED, "");
  }

  private final EntityChecks entities;
  private final PlatformTransactionManager manager;
  private final TransactionDefinition definition;
  private final TransactionStatus status;
  private final Connection connection;
  private final RouterCheck routing;
  private final Interruptions interruptions;
  private final boolean isCancellable;
  // Null unless the call can be cancelled.
  private final ReadOnlyCheck readOnly;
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
      RouterCheck routing,
      EntityChecks entities,
      boolean isCancellable) {
    this.manager = targetOf(manager);
    this.definition = definition;
    this.status = status;
    this.connection = holder.getConnection();
    this.routing = routing;
    this.entities = entities;
    this.isCancellable = isCancellable;
    interruptions = new Interruptions(connection);
    readOnly = isCancellable ? new ReadOnlyCheck(holder) : null;
    routing.watch(
        holder,
        this.manager,
        () -> {
          throw reject(running == null ? definition : running.definition, routing.problem());
        });
  }

  /** Runs the work. The result or the exception of a stale run does not count. */
  <T> T run(LocalTransactions.Work<T> work) throws Exception {
    T result;
    try {
      result = runInScope(work);
      entities.finishComparisons();
    } catch (Exception error) {
      entities.requireFreshAfter(error);
      throw error;
    }
    entities.requireFresh();
    return result;
  }

  private <T> T runInScope(LocalTransactions.Work<T> work) throws Exception {
    CURRENT.set(this);
    try {
      return work.run(connection);
    } catch (Refuse refusal) {
      if (refusal.getCause() instanceof RuntimeException cause
          && lastCommitted instanceof TransactionAttribute attribute
          && !attribute.rollbackOn(cause)) {
        throw reject(
            attribute,
            "keeps its writes with noRollbackFor, but a refusal undoes them;"
                + " to accept that, catch the exception and throw Refuse");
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
          "is rollback-only, because a method has failed in it; throw"
              + " Refuse, or give that method the propagation NESTED");
    }
    status.flush();
  }

  /** Receives each call of a guarded transaction manager. */
  static Object intercept(MethodInvocation call) throws Throwable {
    SpringScope scope = CURRENT.get();
    if (scope == null) {
      return OpenTransaction.intercept(call);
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
      return beginSeparate(call, wanted);
    }
    boolean isElsewhere = routing.selectsOtherDatabase();
    if (isElsewhere && !routing.permitsQueries()) {
      throw reject(wanted, routing.problem());
    }
    if (running != null || propagation == TransactionDefinition.PROPAGATION_SUPPORTS) {
      return call.proceed(); // This method begins no transaction under a controller either.
    }
    checkAttributes(wanted);
    entities.beforeMethod();
    Ban ban = banOf(wanted, isElsewhere);
    try {
      if (readOnly != null && wanted.isReadOnly()) {
        readOnly.begin(manager, () -> rejectWrite(wanted));
      }
      running = new Method(wanted, call.proceed(), ban);
    } catch (Throwable error) {
      endChecks(ban);
      throw error;
    }
    lastCommitted = null;
    return running.status;
  }

  private Object beginSeparate(MethodInvocation call, TransactionDefinition wanted)
      throws Throwable {
    if (!permitsSeparate && !wanted.isReadOnly()) {
      throw reject(
          wanted,
          "would write outside of the fence, and again in each retry;"
              + " let it join, make it readOnly, or call it in SpringTransactions.outsideFence");
    }
    var before = ReadOnlyCheck.holders();
    Object begun = call.proceed();
    if (isCancellable && !permitsSeparate) {
      ReadOnlyCheck.watchSeparate(before, () -> permitsSeparate, () -> rejectWrite(wanted));
    }
    separate = Objects.requireNonNullElse(separate, begun);
    return begun;
  }

  private void rejectWrite(TransactionDefinition method) {
    throw reject(method, WRITES_IN_READ_ONLY);
  }

  private void endChecks(Ban ban) {
    ban.writes.close();
    if (readOnly != null) {
      readOnly.end();
    }
  }

  /** Starts to watch the writes that an outermost method must not make. */
  private Ban banOf(TransactionDefinition wanted, boolean isElsewhere) throws SQLException {
    if (wanted.isReadOnly()) {
      return new Ban(Writes.ofEntities(manager), READ_ONLY);
    }
    if (isElsewhere) {
      return new Ban(Writes.ofEntities(manager), routing.problem()); // RouterCheck sees the SQL.
    }
    Optional<String> inMonitor = Monitors.findHolder().map(IN_MONITOR::formatted);
    if (inMonitor.isPresent() && isCancellable) {
      return new Ban(Writes.ofRows(status, connection), inMonitor.get());
    }
    inMonitor.ifPresent(problem -> Warnings.once(describe(wanted, problem)));
    return Ban.NONE;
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
      String problem = "needs a shorter timeout than the fence's" + USE_DEFINITION;
      if (isCancellable) {
        throw reject(wanted, problem);
      }
      Warnings.once(describe(wanted, problem));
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
        endChecks(running.ban);
        running = null;
        entities.afterMethod();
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
    if (running.ban.writes.haveOccurred()) {
      throw reject(running.definition, running.ban.problem);
    }
    status.flush();
    lastCommitted = running.definition;
  }

  private RuntimeException reject(TransactionDefinition subject, String problem) {
    violation = new IllegalTransactionStateException(describe(subject, problem));
    return violation;
  }

  private static String describe(TransactionDefinition subject, String problem) {
    return Objects.requireNonNullElse(subject.getName(), "a handler's transaction") + " " + problem;
  }

  static PlatformTransactionManager targetOf(Object manager) {
    Object target = AopProxyUtils.getSingletonTarget(manager);
    return target == null ? (PlatformTransactionManager) manager : targetOf(target);
  }
}
