package trypact.client;

/**
 * The transaction is cancelled, which is final. The {@link #code} is "BRANCH_REFUSED" after a
 * business refusal, "TRANSACTION_FAILED" after the failure of a participant, and otherwise
 * "TRANSACTION_CANCELLED".
 */
public final class TransactionCancelled extends TrypactException {
  private final String reason;
  private final transient Outcome outcome;

  TransactionCancelled(String xid, String code, String detail, Outcome outcome) {
    super(xid, code, detail);
    this.reason = outcome.reason();
    this.outcome = outcome;
  }

  /**
   * Returns the reason, such as "INSUFFICIENT_FUNDS". Unless the code is "BRANCH_REFUSED", it is a
   * technical text that belongs in a log.
   */
  public String reason() {
    return reason;
  }

  /** Returns the cancelled transaction with its branches. Java serialization does not keep it. */
  public Outcome outcome() {
    return outcome;
  }
}
