package trypact.testing;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse;
import trypact.internal.Threads;

/** A process of {@code trypact dev --for-test}. It ends with its stdin, so even a kill stops it. */
final class TestCoordinator implements AutoCloseable {
  private static final String NOT_INSTALLED =
      "the command trypact is not in PATH; with the repository cloned to ~/trypact, install it"
          + " with: uv tool install \"$HOME/trypact[server,psycopg,mysql]\"";
  private static final long EXIT_S = 10;

  final String url;
  private final Process process;
  private final StringBuffer log = new StringBuffer();
  private final Thread logReader = Threads.daemons("trypact-test-log").newThread(this::readLog);
  private final HttpClient http =
      HttpClient.newBuilder()
          .version(HttpClient.Version.HTTP_1_1)
          .proxy(HttpClient.Builder.NO_PROXY)
          .build();

  TestCoordinator(String program) {
    try {
      process = new ProcessBuilder(program, "dev", "--for-test").start();
    } catch (IOException error) {
      throw new IllegalStateException(NOT_INSTALLED, error);
    }
    logReader.start();
    url = readUrl();
  }

  private String readUrl() {
    try {
      String line = process.inputReader(UTF_8).readLine();
      if (line != null && line.startsWith("http://")) {
        return line;
      }
    } catch (IOException error) {
      log.append(error).append('\n');
    }
    close();
    throw new IllegalStateException("`trypact dev --for-test` has not started:\n" + log);
  }

  private void readLog() {
    try (var lines = process.errorReader(UTF_8)) {
      lines.lines().forEach(line -> log.append(line + "\n"));
    } catch (IOException | UncheckedIOException ended) {
      // The log has ended, because the process was killed.
    }
  }

  String log() {
    return log.toString();
  }

  /** Sends a request to a route below {@code /testing/}, and throws its error. */
  void post(String route, String body) {
    var request = HttpRequest.newBuilder(URI.create(url + "/testing/" + route));
    request.header("content-type", "application/json");
    request.POST(HttpRequest.BodyPublishers.ofString(body));
    try {
      var response = http.send(request.build(), HttpResponse.BodyHandlers.ofString(UTF_8));
      if (response.statusCode() / 100 != 2) {
        throw new IllegalStateException(response.body().strip());
      }
    } catch (IOException error) {
      throw new UncheckedIOException("the test's coordinator has failed:\n" + log, error);
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
      throw new IllegalStateException("the test was interrupted", error);
    }
  }

  @Override
  public void close() {
    try {
      process.getOutputStream().close();
      if (process.waitFor(EXIT_S, SECONDS)) {
        logReader.join(SECONDS.toMillis(EXIT_S));
      }
    } catch (IOException ended) {
      // Closing stdin fails if the process has ended already.
    } catch (InterruptedException error) {
      Thread.currentThread().interrupt();
    } finally {
      process.destroyForcibly();
      http.shutdownNow();
    }
  }
}
