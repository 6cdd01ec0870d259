package trypact.participant;

/** The branch was cancelled, so the result of its pending operation is no longer needed. */
public final class CancelledBeforeCompletion extends NotPending {
  CancelledBeforeCompletion(Key key) {
    super(key + " was cancelled before its completion");
  }
}
