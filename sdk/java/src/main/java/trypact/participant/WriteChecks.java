package trypact.participant;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.FutureTask;
import java.util.concurrent.TimeoutException;
import trypact.internal.Threads;
import trypact.internal.jdbc.Failures;
import trypact.internal.jdbc.Routines;

/**
 * Runs the checks of one database. Concurrent requests share the check in flight, so an outage
 * occupies at most two connections.
 *
 * <p>A check has two attempts on threads of their own, because no driver or pool limits all of its
 * waits. The second begins after the first has failed or has used half of the time, so that a
 * silently lost connection does not fail the check.
 */
final class WriteChecks {
  private record Subject(String statement, Map<String, String> metadata) {}

  private static final long LIMIT_S = 5;
  // Limits the reconnects while no server is writable.
  private static final long RECONNECT_PAUSE_MS = 50;
  private static final ExecutorService THREADS =
      Executors.newCachedThreadPool(Threads.daemons("trypact-check"));

  private final Map<Subject, FutureTask<Void>> inFlight = new ConcurrentHashMap<>();

  /** Throws unless the database has the current routines, and runs the statement in time. */
  void require(Fence fence, Envelope call, String statement) throws Exception {
    var subject =
        new Subject(statement, fence.transactions.readsMetadata() ? call.metadata() : Map.of());
    var own =
        new FutureTask<Void>(() -> {
          try {
            return new Check(fence, call, statement).run();
          } finally {
            // The removal precedes the result, so that no later request joins an ended check.
            inFlight.remove(subject);
          }
        });
    FutureTask<Void> shared = inFlight.putIfAbsent(subject, own);
    if (shared == null) {
      THREADS.execute(own); // An interrupt of this request must not fail the other requests.
    }
    try {
      (shared == null ? own : shared).get();
    } catch (ExecutionException failed) {
      throw failed.getCause() instanceof Exception cause ? cause : failed;
    }
  }

  private static final class Check {
    private final Fence fence;
    private final Envelope call;
    private final String statement;
    private final long deadlineNs = System.nanoTime() + SECONDS.toNanos(LIMIT_S);
    private final CountDownLatch firstHasFailed = new CountDownLatch(1);
    private volatile Exception lastError;

    Check(Fence fence, Envelope call, String statement) {
      this.fence = fence;
      this.call = call;
      this.statement = statement;
    }

    Void run() throws Exception {
      Callable<Void> second =
          () -> {
            firstHasFailed.await(SECONDS.toMillis(LIMIT_S) / 2, MILLISECONDS);
            return attempt();
          };
      try {
        return THREADS.invokeAny(
            List.of(this::attempt, second), deadlineNs - System.nanoTime(), NANOSECONDS);
      } catch (ExecutionException | TimeoutException failed) {
        throw lastError != null
            ? lastError
            : new TimeoutException("the database has not answered within " + LIMIT_S + " s");
      }
    }

    /** Passes over lost and read-only connections, of which the pool may be full after a fault. */
    private Void attempt() throws Exception {
      while (true) {
        try {
          return fence.transact(call, db -> TimeLimit.run(db, deadlineNs, () -> write(db)));
        } catch (Exception error) {
          lastError = error;
          if (!Failures.isReadOnly(error) && !Failures.isLoss(error)) {
            firstHasFailed.countDown();
            throw error;
          }
        }
        MILLISECONDS.sleep(RECONNECT_PAUSE_MS);
      }
    }

    private Void write(Connection db) throws SQLException {
      try (var sent = db.createStatement()) {
        Routines.call(db, "require", Routines.VERSION);
        sent.execute(statement);
        return null;
      } catch (SQLException error) {
        // Closes it directly, because an outage would have used up FormerPrimary's rate limit.
        if (Failures.isReadOnly(error)) {
          try (var driver = new DriverConnection(db)) {
            driver.disconnect();
          }
        }
        throw error;
      }
    }
  }
}
