package trypact;

/** The operation has ended, so its completion must not be repeated. Nothing was written. */
public abstract class NotPending extends RuntimeException {
  private NotPending(String message) {
    super(message);
  }

  /** The operation already has its result or its refusal, or an operator has skipped it. */
  public static final class AlreadyCompleted extends NotPending {
    AlreadyCompleted(Key key) {
      super(key + " is already complete, or an operator has skipped it");
    }
  }

  /** The branch was cancelled, so the result is no longer needed. */
  public static final class Cancelled extends NotPending {
    Cancelled(Key key) {
      super(key + " was cancelled before its completion");
    }
  }
}
