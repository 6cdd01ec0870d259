package trypact.participant;

import static java.lang.System.Logger.Level.DEBUG;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;

/**
 * The driver's connection behind that of a pool, with which any thread can end the session.
 *
 * <p>A server does not notice a closed socket while it runs a statement, and keeps the locks. JDBC
 * cancels only through the statement's object, which a data layer hides. So this class uses the
 * drivers' interfaces, by reflection because the library depends on no driver. MariaDB's driver
 * needs no such code, because its {@code abort} kills a running statement.
 */
final class DriverConnection implements AutoCloseable {
  private static final System.Logger LOG = System.getLogger("trypact");

  // Each is null if the application lacks that driver.
  private static final Class<?> POSTGRESQL = find("org.postgresql.PGConnection");
  private static final Class<?> MYSQL = find("com.mysql.cj.jdbc.JdbcConnection");

  private final Connection connection;
  // Null except with MySQL's driver, which cannot create it while another statement runs.
  private final Statement canceller;

  DriverConnection(Connection pooled) throws SQLException {
    boolean isMySql = wraps(pooled, MYSQL);
    Class<?> type = isMySql ? MYSQL : wraps(pooled, POSTGRESQL) ? POSTGRESQL : Connection.class;
    connection = (Connection) pooled.unwrap(type);
    canceller = isMySql ? connection.createStatement() : null;
  }

  /** Closes a connection that runs no statement, without a rollback. */
  void disconnect() throws SQLException {
    connection.abort(Runnable::run);
  }

  /**
   * Closes the connection and then cancels its statement, so that the server rolls back. In the
   * other order, the handler could begin a further statement in between.
   */
  void abort() throws SQLException {
    Object executor = null;
    if (POSTGRESQL != null && POSTGRESQL.isInstance(connection)) {
      executor = invoke(connection, "getQueryExecutor");
      // Also beforehand, because PgBouncer cancels only for a client that is still connected.
      invoke(connection, "cancelQuery");
    }
    if (canceller != null) {
      detachCanceller();
    }
    connection.abort(Runnable::run);
    if (executor != null) {
      invoke(executor, "sendQueryCancel");
    } else if (canceller != null) {
      invoke(canceller, "statementBegins");
      invoke(canceller, "cancel");
    }
  }

  /**
   * Keeps the driver from closing the canceller. The abort wakes the handler's thread, which may
   * close all statements of the connection, and a closed statement silently cancels nothing.
   */
  private void detachCanceller() {
    try {
      MYSQL
          .getMethod("unregisterStatement", Class.forName("com.mysql.cj.jdbc.JdbcStatement"))
          .invoke(connection, canceller);
    } catch (ReflectiveOperationException error) {
      LOG.log(DEBUG, "the running statement may not be cancelled", error);
    }
  }

  /** Leaves the connection open. */
  @Override
  public void close() throws SQLException {
    if (canceller != null) {
      canceller.close();
    }
  }

  /** Returns null after a failure. */
  private static Object invoke(Object target, String method) {
    try {
      return target.getClass().getMethod(method).invoke(target);
    } catch (ReflectiveOperationException error) {
      // Usually the session has already ended, because it ran no statement.
      LOG.log(DEBUG, "no statement was cancelled", error);
      return null;
    }
  }

  private static boolean wraps(Connection pooled, Class<?> type) throws SQLException {
    return type != null && pooled.isWrapperFor(type);
  }

  private static Class<?> find(String name) {
    try {
      return Class.forName(name);
    } catch (ClassNotFoundException absent) {
      return null;
    }
  }
}
