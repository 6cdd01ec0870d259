package trypact;

/** Refuses a call. The handler's writes are rolled back, and the initiator gets the reason. */
public class Refusal extends RuntimeException {
  final boolean failed;

  public Refusal(String reason) {
    this(reason, false);
  }

  Refusal(String reason, boolean failed) {
    super(reason);
    this.failed = failed;
  }
}
