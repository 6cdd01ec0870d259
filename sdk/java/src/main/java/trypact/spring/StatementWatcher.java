package trypact.spring;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.Statement;
import java.util.function.Consumer;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.jdbc.datasource.ConnectionProxy;
import org.springframework.util.ReflectionUtils;

/**
 * Shows a check each statement of JdbcTemplate, MyBatis and other users of Spring's connection. It
 * stands for that connection, or for one of its statements. JPA has the connection itself, and
 * therefore needs an {@link EntityManagerWatcher}.
 */
final class StatementWatcher implements InvocationHandler {
  private static final Method SET_CONNECTION =
      ReflectionUtils.findMethod(ConnectionHolder.class, "setConnection", Connection.class);
  private static final Pattern VERB =
      Pattern.compile(
          "(?is)(?:\\s|/\\*.*?\\*/|--[^\\n]*\\n)*+(insert|update|delete|merge|replace|(with))\\b");
  // After a parenthesis, a verb alone could also be a column or a function.
  private static final Pattern NESTED_WRITE =
      Pattern.compile(
          "(?is)[()]\\s*((insert|merge)\\s[\\w\\s]*\\binto|update\\b.*\\bset|delete\\s+from)\\b");
  private static final Pattern QUOTED =
      Pattern.compile("(?s)([\"'`]|\\$\\w*\\$).*?\\1|/\\*.*?\\*/|--[^\\n]*");

  static {
    ReflectionUtils.makeAccessible(SET_CONNECTION);
  }

  private final Object target;
  // The text of a prepared statement; otherwise null.
  private final String prepared;
  private final Consumer<String> check;

  private StatementWatcher(Object target, String prepared, Consumer<String> check) {
    this.target = target;
    this.prepared = prepared;
    this.check = check;
  }

  /**
   * Watches a connection until its transaction ends.
   *
   * @param check receives the text of a statement before it runs, and may throw
   */
  static void install(ConnectionHolder holder, Consumer<String> check) {
    var watcher = new StatementWatcher(holder.getConnection(), null, check);
    // The watcher is a ConnectionProxy, so that Spring still recognizes the connection behind it.
    ReflectionUtils.invokeMethod(SET_CONNECTION, holder, watcher.as(ConnectionProxy.class));
  }

  /** Whether a statement of SQL or JPQL begins with a verb that writes, or has one after WITH. */
  static boolean isWrite(String statement) {
    Matcher verb = VERB.matcher(statement);
    if (!verb.lookingAt()) {
      return false;
    }
    // A text with a backslash is not searched, because the database's settings decide where its
    // strings end.
    return verb.group(2) == null
        || (!statement.contains("\\")
            && NESTED_WRITE.matcher(QUOTED.matcher(statement).replaceAll(" ")).find());
  }

  private Object as(Class<?> type) {
    return Proxy.newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, this);
  }

  @Override
  public Object invoke(Object proxy, Method method, Object[] arguments) throws Throwable {
    String name = method.getName();
    if (name.equals("equals")) {
      return proxy == arguments[0];
    }
    if (name.equals("getTargetConnection")) {
      return target;
    }
    String sql = arguments != null && arguments[0] instanceof String text ? text : prepared;
    // A batch is checked when it is filled, because other code may send it.
    if (name.equals("addBatch") || (name.startsWith("execute") && !name.endsWith("Batch"))) {
      check.accept(sql);
    }
    try {
      Object result = method.invoke(target, arguments);
      Class<?> type = method.getReturnType();
      boolean isStatement = Statement.class.isAssignableFrom(type);
      return isStatement ? new StatementWatcher(result, sql, check).as(type) : result;
    } catch (InvocationTargetException error) {
      throw error.getCause();
    }
  }
}
