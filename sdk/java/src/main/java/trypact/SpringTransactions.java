package trypact;

import javax.sql.DataSource;
import org.springframework.jdbc.datasource.ConnectionHolder;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.TransactionDefinition;
import org.springframework.transaction.TransactionStatus;
import org.springframework.transaction.support.TransactionSynchronizationManager;

/**
 * Local transactions of the application's transaction manager, which JdbcTemplate, JPA, MyBatis and
 * {@code @Transactional} methods join. Every exception rolls back, even a checked one.
 */
public final class SpringTransactions implements Transactions {
  private final PlatformTransactionManager manager;
  private final DataSource database;
  private final TransactionDefinition definition;
  private final ThreadLocal<TransactionStatus> current = new ThreadLocal<>();

  public SpringTransactions(PlatformTransactionManager manager, DataSource database) {
    this(manager, database, TransactionDefinition.withDefaults());
  }

  /** The definition sets isolation and timeout, which Spring ignores on a method that joins. */
  public SpringTransactions(
      PlatformTransactionManager manager, DataSource database, TransactionDefinition definition) {
    this.manager = manager;
    this.database = database;
    this.definition = definition;
  }

  @Override
  public <T> T run(Work<T> work) throws Exception {
    if (TransactionSynchronizationManager.isActualTransactionActive()) {
      throw new IllegalStateException(
          "the fence must commit before it answers; call it outside of @Transactional methods");
    }
    TransactionStatus status = manager.getTransaction(definition);
    T result;
    try {
      // Any other connection would commit the fence row separately from the business rows.
      if (!(TransactionSynchronizationManager.getResource(database)
              instanceof ConnectionHolder held)
          || held.getConnection().getAutoCommit()) {
        throw new IllegalStateException(
            "the transaction manager does not manage this DataSource; pass the one that it uses");
      }
      current.set(status);
      result = work.run(held.getConnection());
    } catch (Throwable error) {
      try {
        manager.rollback(status);
      } catch (RuntimeException second) {
        error.addSuppressed(second);
      }
      throw error;
    } finally {
      current.remove();
    }
    // Throws if an inner @Transactional method has failed, even if the handler caught its error.
    manager.commit(status);
    return result;
  }

  @Override
  public void flush() {
    current.get().flush();
  }
}
