package trypact.internal.jdbc;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import org.junit.jupiter.api.Test;

class FailuresTest {
  record Status(String getCode) {}

  /** Has the methods of grpc-java's StatusRuntimeException. */
  @SuppressWarnings("serial")
  static class GrpcError extends RuntimeException {
    GrpcError(String code) {
      super(code);
    }

    public Status getStatus() {
      return new Status(getMessage());
    }
  }

  @Test
  void grpcStatusSelectsTheCode() {
    assertEquals("participant_error", Failures.code(new GrpcError("UNAVAILABLE")));
    assertEquals("handler_failed", Failures.code(new GrpcError("NOT_FOUND")));
  }

  @Test
  void droppedConnectionIsNoFailureOfTheHandler() throws IOException {
    var server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);
    server.createContext("/", HttpExchange::close);
    server.start();
    try {
      var uri = URI.create("http://127.0.0.1:" + server.getAddress().getPort() + "/");
      var request = HttpRequest.newBuilder(uri).build();
      var client = HttpClient.newHttpClient();
      var error =
          assertThrows(IOException.class, () -> client.send(request, BodyHandlers.discarding()));
      assertEquals("participant_error", Failures.code(error));
    } finally {
      server.stop(0);
    }
  }
}
