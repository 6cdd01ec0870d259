package trypact;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.net.URI;
import java.time.Duration;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;

/** The mistakes of a registration. tests/sdk/languages/abilities has the life of an instance. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
class RegistrationTest {
  private static final URI URL = URI.create("http://127.0.0.1:1/trypact");

  private static Participant participant(Client client) {
    return new Participant(client, Transactions.jdbc(Database.all().get(0).pool))
        .signingSecret(null)
        .tcc("a.b", Void.class, Call::ok, Call::ok, Call::ok);
  }

  @Test
  void registrationThatTheCoordinatorRejectsThrowsItsReason() {
    var remote = URI.create("http://10.1.2.3/trypact");
    var error =
        assertThrows(TrypactException.class, () -> participant(new Client()).register(remote));
    assertTrue(error.getMessage().contains("has no TLS"), error.getMessage());
  }

  @Test
  void instanceWithoutItsCoordinatorStartsAndPassesCallsOn() throws Exception {
    var participant = participant(Client.builder().url("http://127.0.0.1:1").build());
    try (var registration = participant.register(URL)) {
      assertFalse(registration.isRegistered());
      var response = Database.send(participant, Database.body("x", "tcc", "try", "null"));
      assertEquals(503, response.status());
      assertFalse(response.headers().containsKey("retry-after"));
      assertThrows(
          IllegalStateException.class, () -> participant.message("a.c", Void.class, Call::ok));
    }
  }

  @Test
  void optionsNeedAFittingAction() {
    var participant = participant(new Client());
    Duration second = Duration.ofSeconds(1);
    assertThrows(IllegalArgumentException.class, () -> participant.callTimeout("a.c", second));
    assertThrows(IllegalArgumentException.class, () -> participant.subscribe("a.b", "paid"));
    assertThrows(
        IllegalArgumentException.class, () -> participant.message("Mail", Void.class, Call::ok));
  }
}
