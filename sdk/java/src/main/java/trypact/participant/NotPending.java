package trypact.participant;

/** The operation has ended, so its completion must not be retried. Nothing was written. */
public abstract sealed class NotPending extends RuntimeException
    permits AlreadyCompleted, CancelledBeforeCompletion {
  NotPending(String message) {
    super(message);
  }
}
