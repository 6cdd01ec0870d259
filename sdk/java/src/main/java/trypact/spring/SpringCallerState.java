package trypact.spring;

import org.springframework.transaction.support.TransactionSynchronizationManager;
import trypact.internal.CallerState;

/** Shows the client the transactions of Spring. {@link CallerState} loads it by its name. */
final class SpringCallerState implements CallerState {
  @Override
  public boolean isInLocalTransaction() {
    return TransactionSynchronizationManager.isActualTransactionActive();
  }

  @Override
  public boolean isReadOnly() {
    return TransactionSynchronizationManager.isCurrentTransactionReadOnly();
  }
}
