package trypact.internal;

/** A value that is bound to the current thread. Closing it restores the previous value. */
public interface Bound extends AutoCloseable {
  @Override
  void close();
}
