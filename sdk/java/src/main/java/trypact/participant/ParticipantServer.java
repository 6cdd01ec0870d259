package trypact.participant;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import com.sun.net.httpserver.HttpsConfigurator;
import com.sun.net.httpserver.HttpsServer;
import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadPoolExecutor;
import javax.net.ssl.SSLContext;

/**
 * Serves a participant at the path {@code /trypact}, on a port and on threads of its own.
 *
 * <p>A request of the application that waits for a branch occupies a thread of its web server. If
 * the branch's Try needed one of the same threads, enough concurrent orders would leave it none.
 */
public final class ParticipantServer implements AutoCloseable {
  /** The path of the URL at which the coordinator calls the server. */
  public static final String PATH = "/trypact";

  // Far above the coordinator's calls in flight. A further call loses its connection, and is
  // retried.
  private static final int THREADS_MAX = 1024;
  private static final long GRACE_S = 10;
  // Without a limit, a sender without any key could occupy all threads with incomplete requests.
  private static final Duration READ_LIMIT = Duration.ofSeconds(10);
  private static final String NO_DELAY = "sun.net.httpserver.nodelay";

  private final HttpServer server;
  private final ExecutorService threads;
  private final ScheduledThreadPoolExecutor timer =
      new ScheduledThreadPoolExecutor(1, Thread.ofPlatform().name("trypact-read-limit").factory());
  // An interrupt closes the connection of a thread that reads a request, and never hits a handler.
  private final ScopedValue<Interrupter> reading = ScopedValue.newInstance();

  ParticipantServer(HttpServer server, Participant participant, Duration readLimit) {
    // Not virtual threads, because the JVM lists no monitors for them; see trypact.spring.Monitors.
    var factory = Thread.ofPlatform().name("trypact-call-", 1).factory();
    this.server = server;
    this.threads =
        new ThreadPoolExecutor(0, THREADS_MAX, 60, SECONDS, new SynchronousQueue<>(), factory);
    timer.setRemoveOnCancelPolicy(true);
    server.setExecutor(exchange -> threads.execute(() -> runWithLimit(exchange, readLimit)));
    server.createContext(PATH, exchange -> respond(participant, exchange));
    server.start();
  }

  /** Listens for http://. The port 0 selects a free port. */
  public static ParticipantServer start(Participant participant, InetSocketAddress address)
      throws IOException {
    return start(participant, address, null);
  }

  /** Listens for https:// with the certificate of a context, or for http:// if that is null. */
  public static ParticipantServer start(
      Participant participant, InetSocketAddress address, SSLContext tls) throws IOException {
    participant.keepTablesPrivate();
    disableNagle();
    if (tls == null) {
      return new ParticipantServer(
          HttpServer.create(address, THREADS_MAX), participant, READ_LIMIT);
    }
    HttpsServer server = HttpsServer.create(address, THREADS_MAX);
    server.setHttpsConfigurator(new HttpsConfigurator(tls));
    return new ParticipantServer(server, participant, READ_LIMIT);
  }

  /** Returns the port on which the server listens. */
  public int port() {
    return server.getAddress().getPort();
  }

  /** Accepts no more calls, waits up to 10 s for the running ones, and closes the port. */
  @Override
  public void close() {
    threads.shutdown();
    try {
      threads.awaitTermination(GRACE_S, SECONDS);
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    }
    server.stop(0);
    timer.shutdownNow();
  }

  /**
   * The JDK's server writes the headers and the body separately, so Nagle's algorithm would delay
   * each answer by 40 ms. This property is its only switch, and affects no other server.
   */
  private static void disableNagle() {
    System.getProperties().putIfAbsent(NO_DELAY, "true");
  }

  /** The JDK's own limit is a system property, which would apply to the application's servers. */
  private void runWithLimit(Runnable exchange, Duration limit) {
    var current = new Interrupter();
    var timeout = timer.schedule(current::interrupt, limit.toMillis(), MILLISECONDS);
    try {
      ScopedValue.where(reading, current).run(exchange);
    } finally {
      current.end();
      timeout.cancel(false);
    }
  }

  private void respond(Participant participant, HttpExchange exchange) throws IOException {
    try (exchange) {
      byte[] request = exchange.getRequestBody().readNBytes(Participant.BODY_BYTES_MAX + 1);
      if (request.length <= Participant.BODY_BYTES_MAX) {
        reading.get().end();
      }
      var headers = exchange.getRequestHeaders();
      Participant.Response answer =
          participant.handle(headers::getFirst, new ByteArrayInputStream(request));
      byte[] body = answer.body().getBytes(UTF_8);
      answer.headers().forEach(exchange.getResponseHeaders()::set);
      exchange.sendResponseHeaders(answer.status(), body.length);
      exchange.getResponseBody().write(body);
    }
  }
}
