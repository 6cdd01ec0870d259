package trypact;

/** Business code that runs in the fence's local transaction. An exception rolls it back. */
@FunctionalInterface
public interface Handler<T> {
  void run(T argument) throws Exception;
}
