package trypact;

import java.util.Map;

/**
 * The call for which {@link Transactions} opens a transaction. The action and the metadata of a
 * completion are empty, and {@link Operation#INSPECT} has no branch either. The database is null
 * unless the participant has several.
 */
public record Envelope(
    String xid,
    String branchId,
    Operation operation,
    String action,
    String database,
    Map<String, String> metadata) {}
