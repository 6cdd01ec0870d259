package trypact;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.HashMap;
import java.util.Map;

/**
 * The call for which {@link Transactions} opens a transaction. The action and the metadata of a
 * completion are empty. An operation on the whole fence, such as "inspect", has no branch either.
 * The database is null unless the participant has several.
 */
public record Envelope(
    String xid,
    String branchId,
    String operation,
    String action,
    String database,
    Map<String, String> metadata) {

  static Envelope of(JsonNode fields) {
    var metadata = new HashMap<String, String>();
    for (var entry : fields.path("metadata").properties()) {
      metadata.put(entry.getKey(), entry.getValue().asText());
    }
    return new Envelope(
        fields.path("xid").asText(),
        fields.path("branch_id").asText(),
        fields.path("operation").asText(),
        fields.path("action").asText(),
        fields.path("database").textValue(),
        Map.copyOf(metadata));
  }
}
