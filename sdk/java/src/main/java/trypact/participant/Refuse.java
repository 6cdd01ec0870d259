package trypact.participant;

/** Refuses a call. The handler's writes are rolled back, and the initiator gets the reason. */
public class Refuse extends RuntimeException {
  final boolean failed;

  public Refuse(String reason) {
    this(reason, false);
  }

  Refuse(String reason, boolean failed) {
    super(reason);
    this.failed = failed;
  }
}
