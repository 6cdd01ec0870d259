package trypact.participant;

import trypact.Operation;

/**
 * Identifies an operation. Store it to {@link Participant#complete} a pending operation.
 *
 * @param database null unless the participant has several
 */
public record Key(String xid, String branchId, Operation operation, String database) {
  /** The key of an operation in a participant with one database. */
  public Key(String xid, String branchId, Operation operation) {
    this(xid, branchId, operation, null);
  }
}
