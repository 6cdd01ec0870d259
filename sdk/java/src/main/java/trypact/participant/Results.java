package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;
import static trypact.Operation.CANCEL;
import static trypact.Operation.CONFIRM;
import static trypact.Operation.TRY;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.node.BooleanNode;
import java.io.IOException;
import trypact.internal.Json;

/** The rules for the results of handlers and completions. */
final class Results {
  /** Has a class of its own, because the coordinator receives only the class of an exception. */
  @SuppressWarnings("serial")
  private static final class ResultTooLarge extends IllegalArgumentException {
    ResultTooLarge(int bytes) {
      super("the result has %d bytes, but must have at most %d".formatted(bytes, RESULT_BYTES_MAX));
    }
  }

  private static final int RESULT_BYTES_MAX = 64 << 10;

  private Results() {}

  /** Encodes the result of a handler. Throws if it is false, or too large to be stored. */
  static String encode(Call<?> call) throws IOException {
    CallRequest request = call.request;
    String result = call.resultJson();
    if (!result.equals("null")) {
      rejectFalse(
          Json.MAPPER.readTree(result),
          request.is(TRY)
              ? "to refuse, throw new Refuse(reason)"
              : "to be called again, throw new RetryLater(delay)");
    }
    if (call.isPending && !request.is(TRY) || request.is(CONFIRM) || request.is(CANCEL)) {
      return null; // The fence stores no result for them.
    }
    try {
      return requireStorable(result);
    } catch (ResultTooLarge error) {
      // A retried Try would return the same result, so its initiator gets the reason at once.
      // But the fence keeps a refusal, which would block a step after the pivot for good, and
      // would leave the effect of an external Try without its Cancel.
      throw request.isCancellable() && call.effect == null
          ? new Refuse(error.getMessage(), true)
          : error;
    }
  }

  static String requireStorable(String result) {
    int bytes = result.getBytes(UTF_8).length;
    if (bytes > RESULT_BYTES_MAX) {
      throw new ResultTooLarge(bytes);
    }
    return result;
  }

  /** Throws if a result reads as a failure, because the operation would count as done. */
  static void rejectFalse(JsonNode json, String remedy) {
    if (BooleanNode.FALSE.equals(json.has("ok") ? json.get("ok") : json)) {
      throw new IllegalArgumentException("the result is false, which is no success; " + remedy);
    }
  }
}
