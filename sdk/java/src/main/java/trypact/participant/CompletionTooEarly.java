package trypact.participant;

/** The handler has not committed its pending call yet. Retry the completion later. */
public final class CompletionTooEarly extends RuntimeException {
  CompletionTooEarly(Key key) {
    super(key + " is not pending yet");
  }
}
