package trypact;

import static java.lang.System.Logger.Level.DEBUG;

import java.sql.Connection;
import java.sql.SQLException;
import java.sql.Statement;

/**
 * The driver's connection behind that of a pool, with which another thread can end the session.
 *
 * <p>A server does not notice a closed socket while it runs a statement, and keeps the locks. JDBC
 * cancels only through the statement's object, which a data layer hides. So this class uses the
 * drivers' interfaces, by reflection because the library depends on no driver. MariaDB's driver
 * needs no such code, because its `abort` kills a running statement.
 */
final class DriverConnection implements AutoCloseable {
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

  /** Closes the connection and cancels its statement, so that the server rolls back. */
  void abort() throws SQLException {
    if (POSTGRESQL != null && POSTGRESQL.isInstance(connection)) {
      invoke(connection, "cancelQuery"); // The driver rejects this after the abort.
    }
    connection.abort(Runnable::run);
    if (canceller != null) {
      // After the abort, because MySQL would go on with the handler's next statement.
      invoke(canceller, "statementBegins");
      invoke(canceller, "cancel");
    }
  }

  /** Leaves the connection open. */
  @Override
  public void close() throws SQLException {
    if (canceller != null) {
      canceller.close();
    }
  }

  private static void invoke(Object target, String method) {
    try {
      target.getClass().getMethod(method).invoke(target);
    } catch (ReflectiveOperationException error) {
      // Usually the session has already ended, because it ran no statement.
      Participant.LOG.log(DEBUG, "no statement was cancelled", error);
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
