package shop.order;

import java.sql.SQLException;
import java.util.Map;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.RestControllerAdvice;
import trypact.client.OutcomeUnknown;
import trypact.client.RequestRefused;
import trypact.client.TransactionCancelled;

/** Maps the exceptions of a checkout to HTTP statuses. */
@RestControllerAdvice
class ErrorResponses {
  private static final Logger LOG = LoggerFactory.getLogger(ErrorResponses.class);

  @ExceptionHandler
  ResponseEntity<?> cancelled(TransactionCancelled cancelled) {
    if (cancelled.code().equals("BRANCH_REFUSED")) {
      return error(409, cancelled.reason());
    }
    LOG.warn("an order has failed", cancelled);
    return error(409, "cancelled");
  }

  @ExceptionHandler
  ResponseEntity<?> refused(RequestRefused refused) {
    return switch (refused.code()) {
      case "INVALID_ARGUMENT", "LIMIT_EXCEEDED" -> error(400, "invalid");
      case "XID_CONFLICT", "BRANCH_CONFLICT" -> error(422, "key_reused");
      default -> unknown(refused); // An earlier request with this key may have succeeded.
    };
  }

  @ExceptionHandler({OutcomeUnknown.class, SQLException.class})
  ResponseEntity<?> unknown(Exception failure) {
    LOG.warn("the outcome of an order is unknown", failure);
    return error(503, "retry");
  }

  static ResponseEntity<?> error(int status, String reason) {
    return ResponseEntity.status(status).body(Map.of("error", reason));
  }
}
