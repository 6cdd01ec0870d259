package payment;

import static payment.Shop.PAID;

import org.springframework.jdbc.core.simple.JdbcClient;
import org.springframework.stereotype.Component;
import payment.Shop.Paid;
import trypact.participant.Call;
import trypact.participant.Refuse;
import trypact.spring.EventPublisher;

/** The handlers of the stock and the orders. Each runs in a local transaction with the fence. */
@Component
class Actions {
  private final JdbcClient jdbc;
  private final EventPublisher events;

  Actions(JdbcClient jdbc, EventPublisher events) {
    this.jdbc = jdbc;
    this.events = events;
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
    String sql = "INSERT INTO orders (xid, item, state) VALUES (?, ?, 'unpaid')";
    jdbc.sql(sql).params(call.xid(), call.payload().item()).update();
    return call.ok();
  }

  Call.Accepted markPaid(Call<Order> call) {
    String sql = "UPDATE orders SET state = 'paid', payment = ? WHERE xid = ?";
    jdbc.sql(sql).params(call.resultOf("pay", Page.class).id(), call.xid()).update();
    events.publish(PAID, call.xid(), new Paid(call.xid(), call.payload().item()));
    return call.ok();
  }

  Call.Accepted markCancelled(Call<Order> call) {
    String sql = "UPDATE orders SET state = 'cancelled', cause = ? WHERE xid = ?";
    jdbc.sql(sql).params(call.cause().wireName(), call.xid()).update();
    return call.ok();
  }
}
