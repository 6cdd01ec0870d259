package trypact.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.nio.charset.Charset;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.params.ParameterizedTest;
import org.junit.jupiter.params.provider.ValueSource;

/** Settings as people save and type them. */
@Timeout(60)
class SettingsTest {
  private static final String HTTP2_GREETING = "\0\0\0\4\0\0\0\0\0";

  @ParameterizedTest
  @ValueSource(strings = {"UTF-8", "UTF-16LE", "UTF-16BE"})
  void tokenFileMayHaveAByteOrderMarkAndCrlf(String encoding, @TempDir Path folder)
      throws Exception {
    Path file =
        Files.writeString(folder.resolve("token"), "\ufeffsecret\r\n", Charset.forName(encoding));

    var request = Client.builder().tokenFile(file).build().coordinator.request("GET", "", null);

    assertEquals("Bearer secret", request.headers().firstValue("authorization").orElseThrow());
  }

  @Test
  void urlIsTrimmed() {
    assertEquals(
        "http://host:1/a",
        Client.builder().url(" HTTP://host:1/a/ \r\n").build().coordinator.url());
  }

  @ParameterizedTest
  @ValueSource(
      strings = {
        "host:7080",
        "http://ada:hidden@host",
        "http://host:99999",
        "http://a,http://hidden b",
        ""
      })
  void invalidUrlIsRejectedWithoutItsText(String url) {
    var error =
        assertThrows(IllegalArgumentException.class, () -> Client.builder().url(url).build());
    assertTrue(error.getMessage().contains("TRYPACT_URL"), error.getMessage());
    assertFalse(error.getMessage().contains("hidden"), error.getMessage());
  }

  @Test
  void tokenInPlaceOfItsFileIsNotQuoted() {
    var client = Client.builder().url("http://127.0.0.1:0").tokenFile(Path.of("hunter2")).build();

    var error = assertThrows(RequestRefused.class, () -> client.get("x"));

    assertTrue(error.getMessage().endsWith("readable file: NoSuchFileException"), error.toString());
  }

  @Test
  void portOfGrpcIsNamedAndLeavesNoUnknownOutcome() throws Exception {
    try (var grpc = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      new Thread(() -> respond(grpc, HTTP2_GREETING)).start();
      var client =
          Client.builder()
              .url("http://127.0.0.1:" + grpc.getLocalPort())
              .requestTimeout(Duration.ofSeconds(30))
              .build();

      var error =
          assertThrows(
              RequestRefused.class, () -> client.transaction("pay").execute(Branch.tcc("a.b", 1)));

      assertTrue(error.getMessage().contains("serves gRPC"), error.getMessage());
    }
  }

  @Test
  void cancelIsNotUnsentAfterItsRollback() throws Exception {
    String cancelled =
        "HTTP/1.1 200 OK\r\ncontent-type: application/json\r\ncontent-length: 11\r\n"
            + "connection: close\r\n\r\n{\"xid\":\"x\"}";
    try (var server = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      // The HTTP/2 greeting makes the client's search for a later attempt fail without retries.
      new Thread(() -> respond(server, cancelled, HTTP2_GREETING)).start();
      var client = Client.builder().url("http://127.0.0.1:" + server.getLocalPort()).build();

      var error = assertThrows(OutcomeUnknown.class, () -> client.cancel("x", "withdrawn"));

      assertEquals("x", error.xid());
    }
  }

  /** Sends each response on a connection of its own. */
  private static void respond(ServerSocket server, String... responses) {
    for (String response : responses) {
      try (var socket = server.accept()) {
        var request = socket.getInputStream();
        request.read(); // The client expects no response before it has begun its request.
        socket.getOutputStream().write(response.getBytes(UTF_8));
        socket.shutdownOutput();
        request.readAllBytes();
      } catch (IOException closed) {
        // The client has closed the connection.
      }
    }
  }

  @Test
  void suggestedCommandQuotesItsXid() {
    assertEquals("order-1", Attempts.asArgument("order-1"));
    assertEquals("-- '-$(a)'\"'\"''", Attempts.asArgument("-$(a)'"));
  }
}
