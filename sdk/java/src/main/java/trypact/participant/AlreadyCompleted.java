package trypact.participant;

/** The operation already has its result or its refusal, or an operator has skipped it. */
public final class AlreadyCompleted extends NotPending {
  AlreadyCompleted(Key key) {
    super(key + " is already complete, or an operator has skipped it");
  }
}
