package trypact.internal.jdbc;

import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Method;
import java.lang.reflect.Proxy;
import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;

/**
 * Finds the deadlocks, lock timeouts and lost connections that a handler has caught. Its answer
 * does not count then, because it may refuse although the stock is there.
 */
public final class Interruptions {
  // The shortest lock timeout. MariaDB reports NOWAIT with the same error, but without a wait.
  private static final long MYSQL_WAIT_MIN_NS = 1_000_000_000L;
  private static final int MYSQL_LOCK_TIMEOUT = 1205;

  private final Connection connection;
  // A lock timeout that has not passed through `watched` has begun to wait after this instant.
  private volatile long unseenSince = System.nanoTime();
  private volatile SQLException caught;

  public Interruptions(Connection connection) {
    this.connection = connection;
  }

  /** Returns a view of the connection whose statements report their errors to this object. */
  public Connection watched() {
    return watch(Connection.class, connection);
  }

  /** Throws the error that a handler has caught before it returned. */
  public void checkSuccess() throws SQLException {
    // After any other error, the next routine fails.
    if (caught == null && System.nanoTime() - unseenSince >= MYSQL_WAIT_MIN_NS) {
      readLastError();
    }
    if (caught != null) {
      throw caught;
    }
  }

  /** Throws the error that a handler has caught before it refused. */
  public void checkRefusal() throws SQLException {
    readLastError();
    if (caught == null && !Routines.isPostgres(connection)) {
      // The handler can have run further statements since a deadlock.
      try {
        send("CALL _trypact_end_handler()");
      } catch (SQLException ended) {
        throw new SQLException(
            "the transaction has ended before the refusal, as by a deadlock", ended);
      }
    }
    if (caught != null) {
      throw caught;
    }
  }

  /**
   * Returns the caught error, or null. It also finds an error of the last statement that has not
   * passed through {@link #watched}, as those of Spring do not.
   */
  public SQLException readLastError() {
    try {
      if (caught == null && Routines.isPostgres(connection)) {
        // The driver's exception has the error that has aborted the transaction as its cause.
        send("SELECT 1");
      } else if (caught == null) {
        raiseLastError();
      }
    } catch (SQLException error) {
      note(error, unseenSince);
    }
    return caught;
  }

  private void raiseLastError() throws SQLException {
    try (var statement = connection.createStatement();
        var errors = statement.executeQuery("SHOW ERRORS")) {
      if (errors.next()) {
        throw new SQLException(errors.getString("Message"), "HY000", errors.getInt("Code"));
      }
    }
  }

  private void note(SQLException error, long since) {
    boolean isNowait =
        error.getErrorCode() == MYSQL_LOCK_TIMEOUT
            ? System.nanoTime() - since < MYSQL_WAIT_MIN_NS && isMariaDb()
            : Failures.isNowait(error);
    boolean hasTimedOut = Failures.isLockTimeout(error) && !isNowait;
    if (caught == null && (hasTimedOut || Failures.isConflictOrLoss(error))) {
      caught = error;
    }
  }

  private boolean isMariaDb() {
    try {
      // MySQL's driver reports the same product name for both servers.
      return connection.getMetaData().getDatabaseProductVersion().contains("MariaDB");
    } catch (SQLException closed) {
      return false;
    }
  }

  private void send(String sql) throws SQLException {
    try (var statement = connection.createStatement()) {
      statement.execute(sql);
    }
  }

  private <T> T watch(Class<T> type, Object target) {
    return type.cast(
        Proxy.newProxyInstance(
            Interruptions.class.getClassLoader(),
            new Class<?>[] {type},
            (proxy, method, arguments) ->
                method.getName().equals("equals")
                    ? proxy == arguments[0]
                    : invoke(target, method, arguments)));
  }

  private Object invoke(Object target, Method method, Object[] arguments) throws Throwable {
    long since = System.nanoTime();
    try {
      Object result = method.invoke(target, arguments);
      Class<?> type = method.getReturnType();
      return Statement.class.isAssignableFrom(type) ? watch(type, result) : result;
    } catch (InvocationTargetException failure) {
      if (failure.getCause() instanceof SQLException error) {
        note(error, since);
        if (error.getErrorCode() == MYSQL_LOCK_TIMEOUT) {
          // The server keeps this error as its last one, and it must not be judged again.
          unseenSince = System.nanoTime();
        }
      }
      throw failure.getCause();
    }
  }
}
