package trypact;

/** A consumer that may throw. */
interface Work<T> {
  void run(T argument) throws Exception;
}
