package trypact.client;

import com.fasterxml.jackson.databind.JsonNode;
import java.util.Locale;
import trypact.internal.Span;

/** How a transaction has ended for its initiator: the tag {@code outcome} of its span. */
enum TransactionResult {
  CONFIRMED,
  PENDING,
  REFUSED,
  FAILED,
  CANCELLED,
  UNKNOWN,
  ERROR;

  /** Classifies the coordinator's answer to an execute, a start, a commit or a rollback. */
  static TransactionResult ofAnswer(JsonNode answer) {
    if (answer.path("decision").asText().equals("confirm")) {
      return CONFIRMED;
    }
    if (answer.path("decision").asText().equals("undecided")) {
      return PENDING;
    }
    if (!answer.path("failed_branch_id").asText().isEmpty()) {
      return FAILED;
    }
    return answer.path("refused_branch_id").asText().isEmpty() ? CANCELLED : REFUSED;
  }

  /** Classifies an exception, which is null if the initiator has only closed the transaction. */
  static TransactionResult ofError(Exception error) {
    if (error instanceof TrypactException rejected) {
      return switch (rejected.code()) {
        case "BRANCH_REFUSED" -> REFUSED;
        case "TRANSACTION_FAILED" -> FAILED;
        default -> rejected instanceof TransactionCancelled ? CANCELLED : ERROR;
      };
    }
    return error instanceof OutcomeUnknown ? UNKNOWN : CANCELLED;
  }

  /** Ends a span. A refusal is no error, even though the initiator gets an exception. */
  void end(Span span, Exception error) {
    span.end(name().toLowerCase(Locale.ROOT), this == REFUSED ? null : error);
  }
}
