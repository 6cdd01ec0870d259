package trypact.client;

import java.util.Optional;

/**
 * The transaction is cancelled, which is final. The {@link #code} is "BRANCH_REFUSED" if a
 * participant has refused for a business reason.
 */
public final class TransactionCancelled extends TrypactException {
  private final String reason;
  private final transient Outcome outcome;

  TransactionCancelled(String xid, String code, String detail, String reason, Outcome outcome) {
    super(xid, code, detail);
    this.reason = reason;
    this.outcome = outcome;
  }

  /**
   * Returns the reason, such as "INSUFFICIENT_FUNDS". Unless the code is "BRANCH_REFUSED", it is a
   * technical text that belongs in a log.
   */
  public String reason() {
    return reason;
  }

  /** Returns the cancelled transaction with its branches, if the coordinator has sent it. */
  public Optional<Outcome> outcome() {
    return Optional.ofNullable(outcome);
  }
}
