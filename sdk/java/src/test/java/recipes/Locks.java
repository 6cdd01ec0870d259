package recipes;

import com.sun.net.httpserver.HttpServer;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.Id;
import jakarta.persistence.PersistenceContext;
import java.sql.Connection;
import java.util.Map;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.locks.Lock;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.BiConsumer;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;
import org.springframework.transaction.PlatformTransactionManager;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.transaction.support.TransactionSynchronization;
import org.springframework.transaction.support.TransactionSynchronizationManager;
import trypact.participant.Call;
import trypact.participant.Envelope;
import trypact.participant.LocalTransactions;
import trypact.participant.Participant;
import trypact.spring.SpringTransactions;

/** The actions of tests/sdk/languages/test_locks.py: the guide's mistake, and its two repairs. */
public class Locks {
  public record Payment(String account, long cents) {}

  public static class InsufficientFunds extends RuntimeException {}

  @Entity(name = "account")
  public static class Account {
    @Id String name;
    int balance;
  }

  /** Business code that reads and writes a balance. */
  @Transactional
  public static class Accounts {
    @Autowired JdbcTemplate jdbc;
    @PersistenceContext EntityManager entities;

    public void debitEntity(String name, long cents) {
      Account account = entities.find(Account.class, name);
      if (account.balance < cents) {
        throw new InsufficientFunds();
      }
      account.balance -= cents;
    }

    public void debit(String account, long cents) {
      book(jdbc, "SELECT balance FROM account WHERE name = ?", account, cents);
    }

    public void debitLockedRow(String account, long cents) {
      String sql = "SELECT balance FROM account WHERE name = ? FOR UPDATE";
      book(jdbc, sql, account, cents);
    }
  }

  private interface Step {
    void run(Call<Payment> call, long cents);
  }

  @Autowired Accounts accounts;
  @Autowired PlatformTransactionManager tm;
  @Autowired DataSource db;
  private final Lock lock = new ReentrantLock();
  // Not reentrant, so that a retried handler would wait for its own first run.
  private final Semaphore turn = new Semaphore(1);
  private final Map<String, Long> cache = new ConcurrentHashMap<>();

  private static void book(JdbcTemplate jdbc, String sql, String account, long cents) {
    long balance = jdbc.queryForObject(sql, Long.class, account);
    if (balance < cents) {
      throw new InsufficientFunds();
    }
    jdbc.update("UPDATE account SET balance = ? WHERE name = ?", balance - cents, account);
  }

  void payWithFinally(String account, long cents) {
    lock.lock();
    try {
      accounts.debit(account, cents); // @Transactional: reads the balance, and writes it
    } finally {
      cache.remove(account);
      lock.unlock(); // Wrong in a handler: the commit comes later.
    }
  }

  void pay(String account, long cents) {
    lock.lock();
    try {
      accounts.debit(account, cents);
    } finally {
      afterTransaction(lock::unlock, () -> cache.remove(account));
    }
  }

  static void afterTransaction(Runnable unlock, Runnable evict) {
    var release =
        new TransactionSynchronization() {
          @Override
          public void afterCompletion(int status) {
            try {
              evict.run();
            } finally {
              unlock.run();
            }
          }
        };
    if (TransactionSynchronizationManager.isSynchronizationActive()) {
      TransactionSynchronizationManager.registerSynchronization(release);
    } else {
      release.afterCompletion(TransactionSynchronization.STATUS_UNKNOWN);
    }
  }

  private void payWithoutSpring(Call<Payment> call, long cents) {
    String account = call.payload().account();
    turn.acquireUninterruptibly();
    call.afterTransaction(turn::release);
    call.afterTransaction(() -> cache.remove(account));
    var jdbc = new JdbcTemplate(new SingleConnectionDataSource(call.connection(), true));
    book(jdbc, "SELECT balance FROM account WHERE name = ?", account, cents);
  }

  void serve(HttpServer server) {
    serve(server, "early-unlock", this::payWithFinally);
    serve(server, "row-lock", accounts::debitLockedRow);
    serve(server, "entity", accounts::debitEntity);
    serve(server, "late-unlock", this::pay);
    serve(
        server,
        "late-unlock-twice",
        (account, cents) -> {
          pay(account, 0);
          pay(account, cents);
        });
    serve(server, "late-unlock-jdbc", LocalTransactions.jdbc(db), this::payWithoutSpring);
    serve(server, "late-unlock-repeated", repeating(), this::payWithoutSpring);
  }

  /** Retries the work, as after a deadlock. */
  private LocalTransactions repeating() {
    return new LocalTransactions() {
      @Override
      public <T> T run(Envelope call, Work<T> work) throws Exception {
        try (Connection first = db.getConnection()) {
          first.setAutoCommit(false);
          try {
            work.run(first);
          } finally {
            first.rollback();
          }
        }
        return LocalTransactions.jdbc(db).run(call, work);
      }
    };
  }

  private void serve(HttpServer server, String route, BiConsumer<String, Long> method) {
    Step step = (call, cents) -> method.accept(call.payload().account(), cents);
    serve(server, route, new SpringTransactions(tm, db), step);
  }

  private void serve(HttpServer server, String route, LocalTransactions transactions, Step step) {
    var wallet = new Participant(Shop.CLIENT, transactions);
    wallet.refuseOn(InsufficientFunds.class, "INSUFFICIENT_FUNDS");
    wallet.saga(
        "wallet.debit",
        Payment.class,
        call -> {
          step.run(call, call.payload().cents());
          return call.ok();
        },
        call -> {
          step.run(call, -call.payload().cents());
          return call.ok();
        });
    Shop.mount(server, route, wallet);
  }
}
