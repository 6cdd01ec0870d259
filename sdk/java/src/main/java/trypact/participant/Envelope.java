package trypact.participant;

import java.util.Map;
import trypact.Operation;

/**
 * The call for which {@link LocalTransactions} opens a transaction. The action and the metadata of
 * a completion are empty, and {@link Operation#INSPECT} has no branch either. The database is null
 * unless the participant has several.
 *
 * <p>For a batch, the xid and the branch id are empty, and the other values hold for all its calls.
 *
 * @param isCancellable whether the call is a Try whose failure can still cancel the transaction;
 *     false for a pivot other than a local pivot, for a step after it, and for a completion
 */
public record Envelope(
    String xid,
    String branchId,
    Operation operation,
    String action,
    String database,
    Map<String, String> metadata,
    boolean isCancellable) {}
