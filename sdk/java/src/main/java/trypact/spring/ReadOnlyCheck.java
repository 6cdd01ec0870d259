package trypact.spring;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.function.BooleanSupplier;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import trypact.spring.EntityManagerWatcher.Use;

/**
 * Rejects the writing statements of readOnly methods. Under a controller the database does that,
 * but the fence's transaction is writable.
 */
final class ReadOnlyCheck {
  private final Connection connection;
  // Throws for the running method; null unless that method is readOnly and has joined the fence.
  private Runnable reject;
  private Runnable restore = () -> {};

  /** Watches the fence's connection from now on, because MyBatis keeps it between methods. */
  ReadOnlyCheck(ConnectionHolder holder) {
    this.connection = holder.getConnection();
    StatementWatcher.install(
        holder,
        sql -> {
          if (reject != null && StatementWatcher.isWrite(sql)) {
            reject.run();
          }
        });
  }

  /** Checks a method that has joined the fence, until {@link #end}. */
  void begin(PlatformTransactionManager manager, Runnable reject) throws SQLException {
    // With such a driver, the method's writes commit under a controller too.
    if (driverIgnoresReadOnly()) {
      return;
    }
    this.reject = reject;
    if (SpringCallerState.HAS_JPA) {
      restore = EntityManagerWatcher.install(manager, use -> use == Use.WRITING_QUERY, reject);
    }
  }

  /** Whether this is MariaDB's driver, and readOnlyPropagatesToServer is missing or off. */
  private boolean driverIgnoresReadOnly() throws SQLException {
    if (!connection.getMetaData().getDriverName().startsWith("MariaDB")) {
      return false;
    }
    try {
      // By reflection, because the library depends on no driver.
      Object value = connection.unwrap(Class.forName("org.mariadb.jdbc.Connection"));
      for (String getter : List.of("getContext", "getConf", "readOnlyPropagatesToServer")) {
        value = value.getClass().getMethod(getter).invoke(value);
      }
      return value.equals(false);
    } catch (ReflectiveOperationException | SQLException olderDriver) {
      return true;
    }
  }

  void end() {
    reject = null;
    restore.run();
    restore = () -> {};
  }

  /** Returns the connections of this thread's transactions. */
  static List<ConnectionHolder> holders() {
    return TransactionSynchronizationManager.getResourceMap().values().stream()
        .filter(ConnectionHolder.class::isInstance)
        .map(ConnectionHolder.class::cast)
        .toList();
  }

  /** Checks the separate transaction that a method has begun since {@link #holders}. */
  static void watchSeparate(
      List<ConnectionHolder> before, BooleanSupplier mayWrite, Runnable reject) {
    for (ConnectionHolder holder : holders()) {
      if (!before.contains(holder)) {
        StatementWatcher.install(
            holder,
            sql -> {
              if (StatementWatcher.isWrite(sql) && !mayWrite.getAsBoolean()) {
                reject.run();
              }
            });
      }
    }
  }
}
