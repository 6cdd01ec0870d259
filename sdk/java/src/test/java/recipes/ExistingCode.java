package recipes;

import com.sun.net.httpserver.HttpServer;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.Id;
import jakarta.persistence.LockModeType;
import jakarta.persistence.PersistenceContext;
import jakarta.persistence.Version;
import java.util.List;
import java.util.Objects;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.springframework.beans.factory.annotation.Autowired;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DelegatingDataSource;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.participant.Call;
import trypact.participant.Handler;
import trypact.participant.Participant;
import trypact.participant.Refuse;
import trypact.spring.SpringTransactions;

/** The actions of tests/sdk/languages/test_existing_code.py. */
public class ExistingCode {
  public record Draft(String buyer, String coupon) {}

  @Entity(name = "item")
  public static class Item {
    @Id String sku;
    int free;
    @Version int version;
  }

  /** Business code whose filter turns itself off without a tenant. */
  private record Goods(JdbcTemplate jdbc) {
    void hold(String sku) {
      move(sku, -1, 1);
    }

    void sell(String sku) {
      move(sku, 0, -1);
    }

    void release(String sku) {
      move(sku, 1, -1);
    }

    private void move(String sku, int free, int held) {
      String sql =
          "UPDATE goods SET free = free + ?, held = held + ?"
              + " WHERE sku = ? AND tenant = COALESCE(?, tenant)";
      jdbc.update(sql, free, held, sku, TENANT.get());
    }
  }

  private static final ThreadLocal<String> TENANT = new ThreadLocal<>();

  @Autowired PlatformTransactionManager tm;
  @Autowired DataSource db;
  @Autowired JdbcTemplate jdbc;
  @Autowired Stocks stocks;
  @PersistenceContext EntityManager entities;

  void serve(HttpServer server) {
    Shop.mount(server, "tenant-filter", tenants());
    Shop.mount(server, "saved-orders", orders());
    Shop.mount(server, "versions", versions());
  }

  static <P> Call.Accepted asTenant(Call<P> call, Consumer<P> work) {
    TENANT.set(Objects.requireNonNull(call.metadata().get("tenant"), "no tenant"));
    call.afterTransaction(TENANT::remove); // after the commit, whose listeners may need the tenant
    work.accept(call.payload());
    return call.ok();
  }

  private Participant tenants() {
    var participant = new Participant(Shop.CLIENT, new SpringTransactions(tm, db));
    var stock = new Goods(jdbc);
    participant.tcc(
        "shop.reserve",
        String.class,
        call -> asTenant(call, stock::hold),
        call -> asTenant(call, stock::sell),
        call -> asTenant(call, stock::release));
    participant.tcc(
        "shop.batch", String.class, batch(stock::hold), batch(stock::sell), batch(stock::release));
    participant.tcc(
        "shop.bare", String.class, bare(stock::hold), bare(stock::sell), bare(stock::release));
    return participant;
  }

  private static Handler<String> batch(Consumer<String> work) {
    return Handler.batch(calls -> calls.stream().map(call -> asTenant(call, work)).toList());
  }

  private static Handler<String> bare(Consumer<String> work) {
    return call -> {
      work.accept(call.payload());
      return call.ok();
    };
  }

  private Participant orders() {
    var order = new Participant(Shop.CLIENT, new SpringTransactions(tm, db));
    // Spring's transaction does not cover another data source.
    var pool = new JdbcTemplate(new DelegatingDataSource(db));
    order.localPivot("order.save", Draft.class, call -> call.result(save(jdbc, call.payload())));
    order.localPivot("order.on_pool", Draft.class, call -> call.result(save(pool, call.payload())));
    return order;
  }

  private static long save(JdbcTemplate jdbc, Draft draft) {
    String delete = "DELETE FROM carts WHERE buyer = ? RETURNING cents";
    List<Long> cart = jdbc.queryForList(delete, Long.class, draft.buyer());
    if (cart.isEmpty() || jdbc.update("DELETE FROM coupons WHERE code = ?", draft.coupon()) == 0) {
      throw new Refuse("gone");
    }
    String insert = "INSERT INTO orders (cents) VALUES (?) RETURNING id";
    return jdbc.queryForObject(insert, Long.class, cart.get(0));
  }

  private Participant versions() {
    var shop = new Participant(Shop.CLIENT, new SpringTransactions(tm, db));
    shop.saga("shop.optimistic", String.class, take(LockModeType.NONE), Call::ok);
    shop.saga("shop.locked", String.class, take(LockModeType.PESSIMISTIC_WRITE), Call::ok);
    return shop;
  }

  private Handler<String> take(LockModeType lock) {
    return bare(sku -> stocks.required(() -> entities.find(Item.class, sku, lock).free--));
  }
}
