package recipes;

import java.sql.Connection;
import java.util.HashSet;
import java.util.Set;
import javax.sql.DataSource;
import trypact.participant.Envelope;
import trypact.participant.LocalTransactions;

/** An application's transactions. In the package {@code trypact}, they would count as built in. */
public final class OwnTransactions implements LocalTransactions {
  public final Set<Envelope> seen = new HashSet<>();
  public boolean losesCommits;
  private final DataSource pool;

  public OwnTransactions(DataSource pool) {
    this.pool = pool;
  }

  @Override
  public <T> T run(Envelope call, Work<T> work) throws Exception {
    seen.add(call);
    try (Connection connection = pool.getConnection()) { // The pool rolls back.
      connection.setAutoCommit(false);
      T result = work.run(connection);
      if (!losesCommits) {
        connection.commit();
      }
      return result;
    }
  }
}
