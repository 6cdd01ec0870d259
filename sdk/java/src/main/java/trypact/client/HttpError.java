package trypact.client;

/**
 * The response with which a route answers after an exception; see {@link Client#httpStatus}.
 *
 * @param reason the code of a business refusal, or a fixed word, so a customer may see it
 */
public record HttpError(int status, String reason) {
  private static final HttpError RETRY = new HttpError(503, "retry");
  private static final HttpError TOO_LATE = new HttpError(409, "too_late");
  private static final int CAUSES_MAX = 32;

  /** Classifies the outermost exception of the client, which a future or a proxy may wrap. */
  static HttpError of(Throwable error) {
    Throwable cause = error;
    for (int depth = 0; cause != null && depth < CAUSES_MAX; depth++, cause = cause.getCause()) {
      if (cause instanceof OutcomeUnknown) {
        break;
      }
      if (cause instanceof TransactionCancelled cancelled) {
        boolean isRefused = cancelled.code().equals("BRANCH_REFUSED");
        // The text after the code may name the columns and rows of another service.
        return new HttpError(409, isRefused ? cancelled.reason().split(": ", 2)[0] : "cancelled");
      }
      if (cause instanceof RequestRefused refused) {
        return ofRefused(refused);
      }
    }
    return RETRY;
  }

  private static HttpError ofRefused(RequestRefused refused) {
    return switch (refused.code()) {
      case "INVALID_ARGUMENT", "LIMIT_EXCEEDED" -> new HttpError(400, "invalid_request");
      case "UNKNOWN_TRANSACTION" -> new HttpError(404, "not_found");
      case "CALL_NOT_JOINED", "PARTICIPANT_MISSING" -> new HttpError(409, "cancelled");
      // A cancel that is too late gets 409, because a DELETE's client would take 410 for a success.
      case "ALREADY_CONFIRMED" ->
          refused.rejectsCancel ? TOO_LATE : new HttpError(410, "done_earlier");
      case "PIVOT_SENT" -> TOO_LATE;
      case "NOT_EXTENDABLE" -> new HttpError(409, "not_extendable");
      case "XID_CONFLICT", "BRANCH_CONFLICT" -> new HttpError(422, "key_reused");
      default -> RETRY; // An earlier request with this key may have succeeded.
    };
  }
}
