package trypact.participant;

import com.fasterxml.jackson.annotation.JsonInclude;
import trypact.Operation;

/**
 * Identifies an operation. Store it to {@link Participant#complete} a pending operation.
 *
 * @param database null unless the participant has several
 * @param runNumber 1 in a Confirm, Cancel or Deliver, and one more after each completion as
 *     refused. It keeps a late completion of a refused run from ending the next run. Null stands
 *     for any run.
 */
public record Key(
    String xid,
    String branchId,
    Operation operation,
    String database,
    @JsonInclude(JsonInclude.Include.NON_NULL) Integer runNumber) {
  /** The key of any run of an operation. */
  public Key(String xid, String branchId, Operation operation, String database) {
    this(xid, branchId, operation, database, null);
  }

  /** The key of any run of an operation, in a participant with one database. */
  public Key(String xid, String branchId, Operation operation) {
    this(xid, branchId, operation, null);
  }
}
