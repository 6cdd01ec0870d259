package trypact.participant;

/** A consumer that may throw. */
public interface Work<T> {
  void run(T argument) throws Exception;
}
