package trypact.spring;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.Statement;
import java.util.function.Predicate;
import java.util.regex.Pattern;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import trypact.internal.jdbc.Router;

/**
 * Compares the database that a handler selects with that of the fence's transaction.
 *
 * <p>Spring gives all code in a transaction the same connection, and no longer consults the router.
 * So a statement that reaches one database under a controller would silently reach another one in a
 * handler.
 */
final class RouterCheck {
  private static final Method SET_CONNECTION =
      ReflectionUtils.findMethod(ConnectionHolder.class, "setConnection", Connection.class);
  private static final boolean HAS_JPA =
      ClassUtils.isPresent("org.springframework.orm.jpa.JpaTransactionManager", null)
          && ClassUtils.isPresent("jakarta.persistence.EntityManager", null);
  // A query may begin with comments and parentheses. After WITH, it must contain no other verb.
  private static final Pattern QUERY =
      Pattern.compile(
          "(?is)(\\s|\\(|/\\*.*?\\*/|--[^\\n]*\\n)*+"
              + "(select|show|with(?!.*\\b(insert|(?<!for )update|delete|merge)\\b))\\b");

  static {
    ReflectionUtils.makeAccessible(SET_CONNECTION);
  }

  // Null if the DataSource is no router.
  private final Router router;
  private final Router.Selection ofFence;
  private final boolean hasReplicas;
  private Runnable restore = () -> {};

  /** Takes the thread's current selection for that of the fence. */
  RouterCheck(Router router, boolean hasReplicas) {
    this.router = router;
    this.ofFence = router == null ? null : router.selection();
    this.hasReplicas = hasReplicas;
  }

  boolean selectsOtherDatabase() {
    return router != null && !router.selection().isSameDatabase(ofFence);
  }

  /** Whether the fence's database can answer a query for any other, which is only a replica. */
  boolean permitsQueries() {
    return hasReplicas;
  }

  /** Describes a wrong selection, as the rest of a sentence about the code that has made it. */
  String problem() {
    String selection =
        "has selected the database %s, but the fence's transaction is in %s; "
            .formatted(nameOf(router.selection()), nameOf(ofFence));
    return selection
        + (hasReplicas
            ? "withReplicas() permits only queries there. For shards or tenants, use tenants()"
            : "return the right name from the function of Participant, and use a branch for each"
                + " database");
  }

  private static String nameOf(Router.Selection selection) {
    Object key = selection.keys().get(selection.keys().size() - 1);
    return key == null ? "of the router's default" : "\"" + key + "\"";
  }

  /**
   * Checks each statement of JdbcTemplate, MyBatis and other users of Spring's connection. JPA has
   * the connection itself, so the calls of its EntityManager are checked instead.
   *
   * @param reject throws for a statement that would reach the wrong database
   */
  void watch(ConnectionHolder holder, PlatformTransactionManager manager, Runnable reject) {
    if (router == null) {
      return;
    }
    var watcher = new Watcher(holder.getConnection(), null, reject);
    ReflectionUtils.invokeMethod(SET_CONNECTION, holder, watcher.as(Connection.class));
    if (HAS_JPA) {
      Predicate<Boolean> isWrong = writes -> selectsOtherDatabase() && (writes || !hasReplicas);
      restore = EntityManagerWatcher.install(manager, isWrong, reject);
    }
  }

  /** Ends the checks of an EntityManager, which may outlast the transaction. */
  void close() {
    restore.run();
  }

  /** Stands for the connection, or for one of its statements. */
  private final class Watcher implements InvocationHandler {
    private final Object target;
    // The text of a prepared statement; otherwise null.
    private final String prepared;
    private final Runnable reject;

    Watcher(Object target, String prepared, Runnable reject) {
      this.target = target;
      this.prepared = prepared;
      this.reject = reject;
    }

    Object as(Class<?> type) {
      return Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, this);
    }

    @Override
    public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
      String name = method.getName();
      if (name.equals("equals")) {
        return proxy == arguments[0];
      }
      String sql = arguments != null && arguments[0] instanceof String text ? text : prepared;
      // A batch is checked when it is filled, because it may be sent under another selection.
      if (name.equals("addBatch") || (name.startsWith("execute") && !name.endsWith("Batch"))) {
        check(sql);
      }
      try {
        Object result = method.invoke(target, arguments);
        Class<?> type = method.getReturnType();
        boolean isStatement = Statement.class.isAssignableFrom(type);
        return isStatement ? new Watcher(result, sql, reject).as(type) : result;
      } catch (InvocationTargetException error) {
        throw error.getCause();
      }
    }

    private void check(String sql) {
      if (selectsOtherDatabase() && !(hasReplicas && QUERY.matcher(sql).lookingAt())) {
        reject.run();
      }
    }
  }
}
