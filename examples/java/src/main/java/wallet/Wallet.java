package wallet;

import java.util.Optional;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;

/** The business code, which does not depend on trypact. */
@Service
@Transactional
public class Wallet {
  public record Account(long balance, long frozen) {}

  public record Debit(String account, long cents) {
    public Debit {
      if (account == null || cents <= 0) {
        throw new IllegalArgumentException("a debit needs an account and positive cents");
      }
    }
  }

  public static class InsufficientFunds extends RuntimeException {}

  private final JdbcClient jdbc;

  Wallet(JdbcClient jdbc) {
    this.jdbc = jdbc;
  }

  public void freeze(Debit debit) {
    String sql =
        """
        UPDATE account SET balance = balance - :cents, frozen = frozen + :cents
        WHERE name = :account AND balance >= :cents""";
    if (jdbc.sql(sql).paramSource(debit).update() == 0) {
      throw new InsufficientFunds();
    }
  }

  public void spend(Debit debit) {
    String sql = "UPDATE account SET frozen = frozen - :cents WHERE name = :account";
    jdbc.sql(sql).paramSource(debit).update();
  }

  public void release(Debit debit) {
    String sql =
        """
        UPDATE account SET balance = balance + :cents, frozen = frozen - :cents
        WHERE name = :account""";
    jdbc.sql(sql).paramSource(debit).update();
  }

  public Optional<Account> find(String name) {
    String sql = "SELECT balance, frozen FROM account WHERE name = ?";
    return jdbc.sql(sql).param(name).query(Account.class).optional();
  }
}
