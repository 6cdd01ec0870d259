package bank;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import java.nio.file.Path;
import java.sql.SQLException;
import java.util.concurrent.locks.LockSupport;
import org.postgresql.ds.PGSimpleDataSource;
import trypact.Decision;
import trypact.State;
import trypact.client.ActiveTransaction.Block;
import trypact.client.Client;
import trypact.client.Transaction;
import trypact.participant.Call;
import trypact.participant.LocalTransactions;
import trypact.participant.Participant;
import trypact.participant.ParticipantServer;
import trypact.participant.Refuse;

/** The participant {@code bank}, and orders that are judged by its rows. */
final class Bank {
  static final int CENTS_MAX = 100;
  private static final long POLL_NS = 5_000_000;

  // The caller's token has no scope for `bank.debit`, so a provider needs the secret of its call.
  final Client caller = clientOf("order");
  final Client provider = clientOf("bank");
  private final PGSimpleDataSource database = new PGSimpleDataSource();

  Bank() throws IOException {
    database.setUrl(System.getenv("DATABASE_URL"));
    var participant = new Participant(provider, LocalTransactions.jdbc(database));
    participant.saga("bank.debit", Integer.class, Bank::debit, Bank::refund);
    var server = ParticipantServer.start(participant, new InetSocketAddress("127.0.0.1", 0));
    participant.register(URI.create("http://127.0.0.1:" + server.port() + "/trypact"));
  }

  private static Client clientOf(String name) {
    return Client.builder().tokenFile(Path.of(System.getenv("TOKENS"), name)).build();
  }

  private static Call.Accepted debit(Call<Integer> call) throws SQLException {
    if (call.payload() > CENTS_MAX) {
      throw new Refuse("no_money");
    }
    return write(call, "INSERT INTO debits VALUES (?, ?)");
  }

  private static Call.Accepted refund(Call<Integer> call) throws SQLException {
    return write(call, "DELETE FROM debits WHERE xid = ? AND branch = ?");
  }

  private static Call.Accepted write(Call<?> call, String sql) throws SQLException {
    try (var statement = call.connection().prepareStatement(sql)) {
      statement.setString(1, call.xid());
      statement.setString(2, call.branchId());
      statement.executeUpdate();
    }
    return call.ok();
  }

  private Transaction newOrder() {
    Transaction order = caller.transaction("order").requires("bank");
    Faults.currentXid = order.xid();
    return order;
  }

  /** Asserts that the block commits with this number of rows, and returns its value. */
  <R> R assertConfirmed(int debits, Block<R, Exception> block) throws Exception {
    Transaction order = newOrder();
    R value = order.run(block);
    assertEnding(order.xid(), Decision.CONFIRM, debits);
    return value;
  }

  /** Asserts that no row stays, and that the error or the reason of the Cancel has this text. */
  void assertCancelled(String text, Block<?, Exception> block) throws Exception {
    Transaction order = newOrder();
    Exception error = null;
    try {
      order.run(block);
    } catch (Exception thrown) {
      error = thrown;
    }
    assertNotNull(error, "the order has committed");
    String seen = error + "; " + caller.get(order.xid()).reason();
    assertTrue(seen.contains(text), seen);
    assertEnding(order.xid(), Decision.CANCEL, 0);
  }

  private void assertEnding(String xid, Decision decision, int debits) throws SQLException {
    State settled = decision == Decision.CONFIRM ? State.CONFIRMED : State.CANCELLED;
    assertEquals(decision, caller.get(xid).decision());
    while (caller.get(xid).state() != settled && !Thread.currentThread().isInterrupted()) {
      LockSupport.parkNanos(POLL_NS);
    }
    try (var connection = database.getConnection();
        var count = connection.prepareStatement("SELECT count(*) FROM debits WHERE xid = ?")) {
      count.setString(1, xid);
      var rows = count.executeQuery();
      rows.next();
      assertEquals(debits, rows.getInt(1));
    }
  }
}
