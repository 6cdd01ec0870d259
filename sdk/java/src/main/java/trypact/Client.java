package trypact;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.net.URI;
import java.net.URLEncoder;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Supplier;
import java.util.function.UnaryOperator;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import trypact.TrypactException.Cancelled;

/** Starts transactions. It is thread-safe, and repeats each request with the same xid. */
public final class Client {
  private static final long SECOND_NS = 1_000_000_000;
  // The coordinator answers within 20 s, so after this time the connection is probably dead.
  private static final long ATTEMPT_NS = 30 * SECOND_NS;
  private static final Set<String> CANCELLED =
      Set.of("BRANCH_REFUSED", "TRANSACTION_CANCELLED", "TRANSACTION_FAILED", "ALREADY_CANCELLED");
  // Other rejections, such as that of an expired token, do not show what an earlier attempt did.
  private static final Set<String> FINAL =
      Set.of("XID_CONFLICT", "BRANCH_CONFLICT", "ALREADY_CONFIRMED", "CALL_NOT_JOINED");
  private static final AtomicBoolean MAY_WARN = new AtomicBoolean(true);
  private static final boolean HAS_SPRING =
      Client.class.getResource("/org/springframework/transaction/TransactionStatus.class") != null;

  private final String url;
  private final Supplier<String> token;
  private final Duration deadline;
  private final HttpClient http;
  private final String traceParent;

  /**
   * Reads TRYPACT_URL (by default that of `trypact dev`), and TRYPACT_TOKEN_FILE or else
   * TRYPACT_TOKEN; repeats for 60 s. The file is read for each request, so it can be replaced.
   */
  public Client() {
    this(
        System.getenv().getOrDefault("TRYPACT_URL", "http://127.0.0.1:7080"),
        Client::tokenOfEnvironment,
        Duration.ofSeconds(60),
        HttpClient.newHttpClient(),
        null);
  }

  /** A null token is that of the environment. Each request is repeated until the deadline. */
  public Client(String url, String token, Duration deadline) {
    this(url, token, deadline, HttpClient.newHttpClient());
  }

  /** The HTTP client can set a proxy or the trusted certificates, but must follow no redirects. */
  public Client(String url, String token, Duration deadline, HttpClient http) {
    this(url, token == null ? Client::tokenOfEnvironment : () -> token, deadline, http, null);
  }

  private Client(
      String url, Supplier<String> token, Duration deadline, HttpClient http, String traceParent) {
    // A redirect could turn the request into a GET, whose status 200 confirms nothing.
    if (http.followRedirects() != HttpClient.Redirect.NEVER) {
      throw new IllegalArgumentException("the HttpClient follows redirects; use Redirect.NEVER");
    }
    this.url = url.replaceFirst("/+$", "");
    this.token = token;
    this.deadline = deadline;
    this.http = http;
    this.traceParent = traceParent;
  }

  private static String tokenOfEnvironment() {
    String file = System.getenv().getOrDefault("TRYPACT_TOKEN_FILE", "");
    try {
      return file.isEmpty()
          ? System.getenv().getOrDefault("TRYPACT_TOKEN", "")
          : Files.readString(Path.of(file));
    } catch (IOException error) {
      throw new TrypactException(
          "", "UNAUTHENTICATED", "TRYPACT_TOKEN_FILE: " + error + "; allowed: a readable file");
    }
  }

  /** Returns a transaction with a random xid. Nothing is sent yet. */
  public Transaction transaction(String name) {
    return transaction(name, UUID.randomUUID().toString());
  }

  /** Returns a transaction with an xid of the caller, which is its idempotency key. */
  public Transaction transaction(String name, String xid) {
    return new Transaction(this, name, xid);
  }

  /** Returns the current state of a transaction. */
  public Outcome get(String xid) {
    return new Outcome(repeat("GET", xid, "", null, "xid"));
  }

  /**
   * Returns the xid for an operation that may be tried again after a Cancel: the first of `key`,
   * `key~2`, `key~3` and so on that is not cancelled. So at most one attempt is confirmed.
   */
  public String attempt(String key) {
    // Such a key would start a second series of attempts, and each series could confirm one.
    if (key.matches(".*~\\d+")) {
      throw new IllegalArgumentException(
          key + " is the xid of an attempt; allowed: a key that does not end in ~NUMBER");
    }
    String xid = key;
    try {
      for (int number = 2; get(xid).decision().equals("cancel"); number++) {
        xid = key + "~" + number;
      }
    } catch (TrypactException error) {
      if (!error.code().equals("UNKNOWN_TRANSACTION")) {
        throw error;
      }
    }
    return xid;
  }

  /**
   * Runs a block in the transaction of an incoming request, for a server without {@link
   * JoiningFilter}. An exception cancels the transaction if the block has added to it. Respond only
   * after this method has returned.
   *
   * <p>If the thread has already joined this call, as behind a JoiningFilter, the block continues
   * that run, and the call ends with the request.
   *
   * @param headers returns the value of a header, or null
   * @throws TrypactException NO_TRANSACTION if the request carries none
   */
  public <R, E extends Exception> R join(
      UnaryOperator<String> headers, ActiveTransaction.Block<R, E> block) throws E {
    JoinedCall call = JoinedCall.of(this, headers);
    if (call == null) {
      throw new TrypactException(
          "", "NO_TRANSACTION", "the request has no transaction; the caller must propagate one");
    }
    // Two runs for one request would give the same ids to different calls.
    if (ThreadScope.get().transaction() instanceof JoinedCall outer && outer.isSameCall(call)) {
      outer.markUsed();
      return runJoined(outer, block);
    }
    R value = runJoined(call, block);
    call.complete();
    return value;
  }

  private static <R, E extends Exception> R runJoined(
      JoinedCall call, ActiveTransaction.Block<R, E> block) throws E {
    try (var bound = new ThreadScope(call, false, call.traceParent).bind()) {
      return block.run(call);
    } catch (Exception error) {
      call.fail(error.toString());
      throw error;
    }
  }

  /** Whether the thread has an open transaction of Spring. */
  static boolean isInsideLocalTransaction() {
    return HAS_SPRING && TransactionSynchronizationManager.isActualTransactionActive();
  }

  /** Warns once in a process if a decision is requested inside an open transaction of Spring. */
  static void warnInsideLocalTransaction() {
    if (isInsideLocalTransaction() && MAY_WARN.getAndSet(false)) {
      System.getLogger("trypact")
          .log(
              System.Logger.Level.WARNING,
              "a decision is requested inside an open transaction of Spring, whose rollback would"
                  + " not undo it; commit your own rows first, as in docs/how-to/own-rows.md",
              new Throwable("the decision is requested here"));
    }
  }

  JsonNode report(String xid, String branchId, JsonNode answer) {
    String path = "/branches/" + escape(branchId) + "/report";
    return brief().repeat("POST", xid, path, answer, "accepted");
  }

  /** Returns a client for a request that only saves time, and should not delay its caller. */
  Client brief() {
    Duration brief = Collections.min(List.of(deadline, Duration.ofSeconds(5)));
    return new Client(url, token, brief, http, null);
  }

  Client traced(String traceParent) {
    return new Client(url, token, deadline, http, traceParent);
  }

  /** Cuts a reason to the coordinator's limit of 1 KiB, without characters that it rejects. */
  static String shorten(String reason) {
    String start = reason.substring(0, Math.min(reason.length(), 300));
    return start.replaceAll("[\\x00\\p{Cs}]", "?");
  }

  /** Sends a request until it gets a final answer; a successful one has the expected field. */
  JsonNode repeat(String method, String xid, String path, JsonNode body, String expected) {
    HttpRequest request = request(method, escape(xid) + path, body);
    long end = System.nanoTime() + deadline.toNanos();
    boolean mayHaveRun = false;
    try {
      for (long backoff = SECOND_NS / 20; ; backoff = Math.min(2 * backoff, 2 * SECOND_NS)) {
        long pause = ThreadLocalRandom.current().nextLong(backoff / 2, backoff);
        Exception last;
        try {
          var response = send(request, Math.min(ATTEMPT_NS, end - System.nanoTime()));
          int status = response.statusCode();
          String delay = response.headers().firstValue("retry-after").orElse("");
          pause += delay.matches("\\d{1,6}") ? Long.parseLong(delay) * SECOND_NS : 0;
          JsonNode answer = parse(response, status < 300 ? "json" : "problem+json");
          if (status == 200 && answer.has(expected)) {
            return answer;
          }
          if (status < 400 || !answer.has("code")) {
            throw new IOException("status " + status + " without a final answer");
          }
          TrypactException error = errorOf(xid, answer);
          if (error instanceof Cancelled || FINAL.contains(error.code())) {
            throw error;
          }
          // Waiting for a participant that is down would hold the reservations of other branches.
          boolean isDown = error.code().equals("PARTICIPANT_UNAVAILABLE");
          if (isDown || (status < 500 && status != 429 && status != 408)) {
            throw mayHaveRun && body != null ? new OutcomeUnknown(xid, url, error) : error;
          }
          mayHaveRun |= status >= 500;
          last = error;
        } catch (IOException | ExecutionException | TimeoutException error) {
          mayHaveRun = true;
          last = error;
        }
        if (pause >= end - System.nanoTime()) {
          throw mayHaveRun ? new OutcomeUnknown(xid, url, last) : (TrypactException) last;
        }
        NANOSECONDS.sleep(pause);
      }
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      throw new OutcomeUnknown(xid, url, error);
    }
  }

  static String escape(String segment) {
    return URLEncoder.encode(segment, UTF_8).replace("+", "%20");
  }

  private HttpRequest request(String method, String path, JsonNode body) {
    var request = HttpRequest.newBuilder(URI.create(url + "/v1/transactions/" + path));
    String bearer = token.get().strip();
    if (!bearer.isEmpty()) {
      request.header("authorization", "Bearer " + bearer);
    }
    if (traceParent != null) {
      request.header(ActiveTransaction.TRACE_PARENT, traceParent);
    }
    if (body != null) {
      request.header("content-type", "application/json");
      request.method(method, HttpRequest.BodyPublishers.ofString(body.toString()));
    }
    return request.version(HttpClient.Version.HTTP_1_1).build();
  }

  /** Limits the time of the whole response, whereas a request's timeout ends with the headers. */
  private HttpResponse<byte[]> send(HttpRequest request, long timeoutNs)
      throws InterruptedException, ExecutionException, TimeoutException {
    var response = http.sendAsync(request, HttpResponse.BodyHandlers.ofByteArray());
    try {
      return response.get(timeoutNs, NANOSECONDS);
    } finally {
      response.cancel(true);
    }
  }

  private static JsonNode parse(HttpResponse<byte[]> response, String subtype) throws IOException {
    String type = response.headers().firstValue("content-type").orElse("");
    if (!type.startsWith("application/" + subtype)) {
      throw new IOException("status " + response.statusCode() + " with the content type " + type);
    }
    return Json.MAPPER.readTree(response.body());
  }

  private static TrypactException errorOf(String xid, JsonNode problem) {
    String code = problem.path("code").asText();
    String detail = problem.path("detail").asText();
    return CANCELLED.contains(code)
        ? new Cancelled(xid, code, detail, problem.path("reason").asText())
        : new TrypactException(xid, code, detail);
  }
}
