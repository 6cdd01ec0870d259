package shop.order;

import java.util.Map;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;
import org.springframework.http.ResponseEntity;
import org.springframework.web.bind.annotation.ExceptionHandler;
import org.springframework.web.bind.annotation.RestControllerAdvice;
import trypact.OutcomeUnknown;
import trypact.TrypactException;

/** Maps the exceptions of a checkout to HTTP statuses. */
@RestControllerAdvice
class ErrorResponses {
  private static final Logger LOG = LoggerFactory.getLogger(ErrorResponses.class);

  @ExceptionHandler({TrypactException.class, OutcomeUnknown.class})
  ResponseEntity<?> respond(RuntimeException failure) {
    if (failure instanceof TrypactException.Cancelled cancelled) {
      return error(409, cancelled.reason());
    }
    String code = failure instanceof TrypactException rejected ? rejected.code() : "";
    return switch (code) {
      case "INVALID_ARGUMENT", "LIMIT_EXCEEDED" -> error(400, "invalid");
      case "XID_CONFLICT", "BRANCH_CONFLICT" -> error(422, "key_reused");
      default -> {
        LOG.warn("the outcome of an order is unknown", failure);
        yield error(503, "retry");
      }
    };
  }

  @ExceptionHandler(OrderKey.Invalid.class)
  ResponseEntity<?> rejectKey() {
    return error(400, "invalid");
  }

  static ResponseEntity<?> error(int status, String reason) {
    return ResponseEntity.status(status).body(Map.of("error", reason));
  }
}
