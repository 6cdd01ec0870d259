package payment;

import java.time.Duration;
import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;
import trypact.participant.Call;
import trypact.participant.Refuse;
import trypact.participant.RetryLater;

/** The handlers, each of which runs in a local transaction with the fence. */
@Component
class Actions {
  private final JdbcClient jdbc;
  private final Provider provider;

  Actions(JdbcClient jdbc, Provider provider) {
    this.jdbc = jdbc;
    this.provider = provider;
  }

  Call.Accepted hold(Call<Order> call) {
    String sql = "UPDATE stock SET free = free - 1, held = held + 1 WHERE item = ? AND free > 0";
    if (jdbc.sql(sql).param(call.payload().item()).update() == 0) {
      throw new Refuse("sold_out");
    }
    return call.ok();
  }

  Call.Accepted sell(Call<Order> call) {
    String sql = "UPDATE stock SET held = held - 1 WHERE item = ?";
    jdbc.sql(sql).param(call.payload().item()).update();
    return call.ok();
  }

  Call.Accepted release(Call<Order> call) {
    String sql = "UPDATE stock SET free = free + 1, held = held - 1 WHERE item = ?";
    jdbc.sql(sql).param(call.payload().item()).update();
    return call.ok();
  }

  Call.Accepted insertOrder(Call<Order> call) {
    String sql = "INSERT INTO orders VALUES (?, ?, 'unpaid')";
    jdbc.sql(sql).params(call.xid(), call.payload().item()).update();
    return call.ok();
  }

  Call.Accepted markPaid(Call<Order> call) {
    jdbc.sql("UPDATE orders SET state = 'paid' WHERE xid = ?").param(call.xid()).update();
    return call.ok();
  }

  Call.Accepted markCancelled(Call<Order> call) {
    jdbc.sql("UPDATE orders SET state = 'cancelled' WHERE xid = ?").param(call.xid()).update();
    return call.ok();
  }

  Call.Accepted openPage(Call<Order> call) {
    return call.result(provider.open(call.xid(), call.payload().cents()).url());
  }

  Call.Accepted closeOrRefund(Call<Order> call) {
    if (provider.closeOrRefund(call.xid()).status().equals("refunding")) {
      throw new RetryLater(Duration.ofSeconds(2));
    }
    return call.ok();
  }
}
