package trypact.participant;

import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.util.concurrent.Callable;
import trypact.client.Client;
import trypact.client.Topic;
import trypact.internal.ClientLink;
import trypact.internal.Payloads;
import trypact.internal.ProcessMapper;
import trypact.internal.jdbc.Routines;

/**
 * Publishes events in a local transaction, which may be that of a handler. After its commit, each
 * subscriber of the topic applies the event once, and after the earlier events of the same key.
 *
 * <p>The database needs the fence's script, and a running {@code trypact outbox relay}. In a Spring
 * transaction, use {@link trypact.spring.EventPublisher}.
 */
public final class Events {
  // A call whose handler runs on this thread.
  private static final ScopedValue<Call<?>> RUNNING = ScopedValue.newInstance();

  private Events() {}

  /** Publishes an event whose payload the compiler checks. */
  public static <P> void publish(Connection connection, Topic<P> topic, String key, P payload)
      throws SQLException {
    publish(connection, topic.name(), key, payload);
  }

  /**
   * Publishes an event if and only if the connection's transaction commits. Another transaction
   * that publishes the same key waits until then.
   *
   * <p>The payload is encoded with the mapper of the handler's client, or outside of a handler with
   * the mapper that a client of this process has last received.
   *
   * @param key names the subject whose events stay in order, such as the id of an order
   * @throws SQLException for an invalid topic, key or payload, and for a database error
   * @throws IllegalStateException if the connection is in auto-commit mode, and in an external
   *     handler
   */
  public static void publish(Connection connection, String topic, String key, Object payload)
      throws SQLException {
    Payloads payloads = RUNNING.isBound() ? RUNNING.get().payloads : ProcessMapper.get();
    write(payloads, connection, topic, key, payload);
  }

  /** Publishes with the mapper of a client, for a process whose clients have different mappers. */
  public static void publish(
      Client client, Connection connection, String topic, String key, Object payload)
      throws SQLException {
    write(ClientLink.of(client).payloads(), connection, topic, key, payload);
  }

  /** Runs the handler of a call, so that its events are checked and encoded for that call. */
  static <T> T inHandler(Call<?> call, Callable<T> handler) throws Exception {
    return ScopedValue.where(RUNNING, call).call(handler::call);
  }

  private static void write(
      Payloads payloads, Connection connection, String topic, String key, Object payload)
      throws SQLException {
    if (RUNNING.isBound() && RUNNING.get().effect != null) {
      throw new IllegalStateException(
          "an external handler runs repeatedly, even after the decision Cancel, so it cannot"
              + " publish; publish in a Confirm, a Cancel or a message that follows this step");
    }
    if (connection.getAutoCommit()) {
      throw new IllegalStateException(
          "an event must commit together with its change, but the connection is in auto-commit"
              + " mode; call setAutoCommit(false), and commit after both");
    }
    Routines.publish(connection, topic, key, encode(payloads, topic, payload));
  }

  private static String encode(Payloads payloads, String topic, Object payload) {
    try {
      return payloads.write(payload);
    } catch (IOException error) {
      throw new IllegalArgumentException(
          "the payload of " + topic + " cannot be encoded: " + error.getMessage(), error);
    }
  }
}
