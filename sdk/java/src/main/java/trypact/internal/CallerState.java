package trypact.internal;

/** The local transaction that the application has open on the current thread. */
public interface CallerState {
  /** That of Spring if the application has Spring. Otherwise no local transaction is visible. */
  CallerState CURRENT = load();

  /** Whether the thread has an open local transaction. */
  default boolean isInLocalTransaction() {
    return false;
  }

  /** Whether that transaction is declared as read-only. */
  default boolean isReadOnly() {
    return false;
  }

  private static CallerState load() {
    String marker = "/org/springframework/transaction/TransactionStatus.class";
    if (CallerState.class.getResource(marker) == null) {
      return new CallerState() {};
    }
    try {
      var type = Class.forName("trypact.spring.SpringCallerState");
      var constructor = type.asSubclass(CallerState.class).getDeclaredConstructor();
      constructor.setAccessible(true);
      return constructor.newInstance();
    } catch (ReflectiveOperationException error) {
      throw new LinkageError("the jar of trypact is incomplete", error);
    }
  }
}
