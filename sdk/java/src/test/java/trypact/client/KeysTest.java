package trypact.client;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.fasterxml.jackson.databind.JsonNode;
import com.sun.net.httpserver.HttpServer;
import java.io.File;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletionException;
import org.junit.jupiter.api.Test;
import trypact.internal.Json;

/** The xid of a key, and the HTTP status of an exception. No coordinator is needed. */
class KeysTest {
  private static Object[] partsOf(JsonNode vector) {
    return vector.get("parts").valueStream().map(JsonNode::textValue).toArray();
  }

  @Test
  void keyHasTheSameXidAsInTheOtherLanguages() throws IOException {
    JsonNode vectors = Json.MAPPER.readTree(new File("../../tests/sdk/languages/keys.json"));

    assertFalse(vectors.get("valid").isEmpty() || vectors.get("invalid").isEmpty());
    for (JsonNode valid : vectors.get("valid")) {
      assertEquals(valid.get("xid").asText(), Client.xidOf(partsOf(valid)));
    }
    for (JsonNode invalid : vectors.get("invalid")) {
      var error =
          assertThrows(
              RequestRefused.class, () -> Client.xidOf(partsOf(invalid)), invalid::toString);
      assertEquals(new HttpError(400, "invalid_request"), Client.httpStatus(error));
    }
  }

  @Test
  void keyTakesNumbersButNoObjectThatCouldHideAMissingValue() {
    assertEquals("order-~-7-1", Client.xidOf("order", -7L, 1));
    assertThrows(IllegalArgumentException.class, () -> Client.xidOf("order", Optional.empty()));
  }

  @Test
  void transactionWithAKeyHasNoXidBeforeItBegins() {
    Transaction transaction = new Client().transaction("order").key("order", 1);
    assertThrows(IllegalStateException.class, transaction::xid);
    assertThrows(RequestRefused.class, () -> transaction.key("order", 2));
  }

  @Test
  void statusDistinguishesFinalRejectionsFromThoseToRetry() {
    Map.of(
            "ALREADY_CONFIRMED", new HttpError(410, "done_earlier"),
            "CALL_NOT_JOINED", new HttpError(409, "cancelled"),
            "PARTICIPANT_MISSING", new HttpError(409, "cancelled"),
            "NOT_DECIDED", new HttpError(503, "retry"),
            "OVERLOADED", new HttpError(503, "retry"))
        .forEach((code, error) ->
            assertEquals(error, Client.httpStatus(new RequestRefused("x", code, ""))));
  }

  @Test
  void commitReportsNoCancelIfAnotherRunCommitsBeforeItsRollback() throws IOException {
    var codes = Map.of("commit", "CALL_NOT_JOINED", "rollback", "ALREADY_CONFIRMED");
    var coordinator = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
    coordinator.createContext(
        "/",
        exchange -> {
          String code = codes.get(new File(exchange.getRequestURI().getPath()).getName());
          var body = code == null ? Map.of("xid", "17") : Map.of("code", code);
          String type = code == null ? "application/json" : "application/problem+json";
          exchange.getResponseHeaders().set("content-type", type);
          exchange.sendResponseHeaders(code == null ? 200 : 409, 0);
          Json.MAPPER.writeValue(exchange.getResponseBody(), body);
        });
    coordinator.start();
    try {
      String url = "http://127.0.0.1:" + coordinator.getAddress().getPort();
      var order = Client.builder().url(url).build().transaction("order", "17").requires("wallet");

      var error = assertThrows(RequestRefused.class, () -> order.run(_ -> null));

      assertEquals(new HttpError(410, "done_earlier"), Client.httpStatus(error));
    } finally {
      coordinator.stop(0);
    }
  }

  @Test
  void statusFollowsTheOutermostExceptionOfTheClient() {
    var conflict = new RequestRefused("x", "XID_CONFLICT", "");
    var retry = new HttpError(503, "retry");

    assertEquals(422, Client.httpStatus(new CompletionException(conflict)).status());
    assertEquals(retry, Client.httpStatus(new OutcomeUnknown("x", "url", conflict)));
    assertEquals(retry, Client.httpStatus(new IOException("a technical text")));
  }
}
