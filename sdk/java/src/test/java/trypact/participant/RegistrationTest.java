package trypact.participant;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpServer;
import java.net.InetSocketAddress;
import java.net.Socket;
import java.net.SocketException;
import java.net.URI;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import trypact.client.Client;
import trypact.client.RequestRefused;

/** The mistakes of a registration. tests/sdk/languages/abilities has the life of an instance. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
class RegistrationTest {
  private static final URI URL = URI.create("http://127.0.0.1:1/trypact");

  private static Participant participant(Client client) {
    return new Participant(client, LocalTransactions.jdbc(Database.all().get(0).pool))
        .signingSecret(null)
        .tcc("a.b", Void.class, Call::ok, Call::ok, Call::ok);
  }

  @Test
  void registrationThatTheCoordinatorRejectsThrowsItsReason() {
    var remote = URI.create("http://10.1.2.3/trypact");
    var error =
        assertThrows(RequestRefused.class, () -> participant(new Client()).register(remote));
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
  void callKeyIsValidOnlyForItsOwnParticipant() {
    var signatures = new Signatures();
    signatures.setCallKey("fees", "the key of fees");
    signatures.setCallKey("wallet", "the key of wallet");
    String now = Long.toString(Instant.now().getEpochSecond());
    byte[] body = {};
    String signature = Signatures.sign(Signatures.keyOf("the key of fees"), "id", now, body);
    var headers =
        Map.of("webhook-id", "id", "webhook-timestamp", now, "webhook-signature", signature);

    var mayCall = signatures.verify(headers::get, body);

    assertTrue(mayCall.test("fees"));
    assertFalse(mayCall.test("wallet"));
  }

  @Test
  @Timeout(60)
  void serverClosesAConnectionWhoseRequestStaysIncomplete() throws Exception {
    var http = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
    String withoutBody = "POST /trypact HTTP/1.1\r\ncontent-length: 9\r\n\r\n";
    try (var server =
        new ParticipantServer(http, participant(new Client()), Duration.ofMillis(100))) {
      for (String start : List.of("P", withoutBody)) {
        try (var socket = new Socket("127.0.0.1", server.port())) {
          socket.getOutputStream().write(start.getBytes(StandardCharsets.UTF_8));
          assertEquals(-1, socket.getInputStream().read());
        } catch (SocketException reset) {
          // The server has closed the connection before it has read these bytes.
        }
      }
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
