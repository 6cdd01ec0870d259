package trypact.participant;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.zaxxer.hikari.HikariDataSource;
import java.io.File;
import java.io.IOException;
import org.junit.jupiter.api.Test;
import trypact.client.Client;

class RateLimitTest {
  private static RateLimit limitOf(JsonNode fields) {
    return RateLimit.of(fields.get("name").asText(), fields.get("perSecond").asDouble())
        .requests(fields.get("requests").asInt());
  }

  @Test
  void rateLimitIsCheckedAsInTheSharedVectors() throws IOException {
    JsonNode vectors =
        new ObjectMapper().readTree(new File("../../tests/sdk/languages/rate_limits.json"));

    for (JsonNode each : vectors.get("valid")) {
      assertEquals(each.get("requests").asInt(), limitOf(each).requests());
    }
    for (JsonNode each : vectors.get("invalid")) {
      var error = assertThrows(IllegalArgumentException.class, () -> limitOf(each));
      assertTrue(error.getMessage().contains(each.get("error").asText()), error::getMessage);
    }
    assertThrows(IllegalArgumentException.class, () -> RateLimit.of("psp", Double.NaN));
  }

  @Test
  void actionNeedsHandlersAndHasOneRateLimit() {
    var payments = new Participant(new Client(), LocalTransactions.jdbc(new HikariDataSource()));
    var psp = RateLimit.of("psp", 8);
    assertThrows(IllegalArgumentException.class, () -> payments.rateLimit("payments.refund", psp));

    payments.message("payments.refund", Void.class, Call::ok);
    payments.rateLimit("payments.refund", psp).rateLimit("payments.refund", psp);

    assertThrows(
        IllegalArgumentException.class,
        () -> payments.rateLimit("payments.refund", psp.requests(2)));
  }
}
