package trypact.internal.jdbc;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import feign.FeignException;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.sql.SQLException;
import java.util.List;
import org.junit.jupiter.api.Test;
import org.springframework.http.HttpStatusCode;
import org.springframework.web.client.HttpClientErrorException;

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

  /** Has the form of the exceptions of a provider's library. */
  @SuppressWarnings("serial")
  public static class ProviderException extends Exception {
    private final Integer statusCode;

    ProviderException(Integer statusCode) {
      this.statusCode = statusCode;
    }

    public Integer getStatusCode() {
      return statusCode;
    }
  }

  @Test
  void onlyTheStatus429IsARateLimit() {
    for (int status : List.of(429, 400)) {
      var spring = new HttpClientErrorException(HttpStatusCode.valueOf(status));
      var feign = new FeignException(status, "") {};
      for (Exception cause : List.of(spring, feign, new ProviderException(status))) {
        var error = new IllegalStateException(cause);
        assertEquals(status == 429, Failures.hasStatus429(error), cause::toString);
        assertEquals(status == 429 ? "participant_error" : "handler_failed", Failures.code(error));
      }
    }
    assertFalse(Failures.hasStatus429(new ProviderException(null)));
  }

  @Test
  void rejectionsOfVitessNameIt() {
    for (String message :
        List.of(
            "CALL is not supported for sharded keyspace",
            "[BUG] unrecognized prepare statement: CALL trypact_publish(?, ?, ?)",
            "vttablet: rpc error: Multi-Resultset not supported in stored procedure",
            "vttablet: rpc error: PROCEDURE vt_bank.trypact_require does not exist (errno 1305)")) {
      SQLException error = Routines.withRemedy(new SQLException(message));
      assertTrue(Failures.lacksRoutines(error));
      assertTrue(error.getMessage().contains("cannot run on Vitess"));
    }
  }
}
