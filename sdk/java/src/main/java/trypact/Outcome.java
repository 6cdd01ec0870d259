package trypact;

import com.fasterxml.jackson.databind.JsonNode;

/** A transaction as the coordinator has returned it. */
public record Outcome(JsonNode fields) {
  public String xid() {
    return fields.path("xid").asText();
  }

  /** Returns the decision: "confirm", "cancel" or "undecided". */
  public String decision() {
    return fields.path("decision").asText();
  }

  /** Returns why the transaction is cancelled, such as the reason of a refusal; otherwise "". */
  public String reason() {
    return fields.path("reason").asText();
  }

  /** Returns the result of a branch's Try. Throws IllegalArgumentException for an unknown id. */
  public <R> R result(String branchId, Class<R> type) {
    for (JsonNode branch : fields.path("branches")) {
      if (branch.path("id").asText().equals(branchId)) {
        return Json.result(branch.get("result"), type);
      }
    }
    throw new IllegalArgumentException(xid() + " has no branch " + branchId);
  }
}
