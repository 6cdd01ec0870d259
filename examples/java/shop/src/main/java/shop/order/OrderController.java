package shop.order;

import java.sql.SQLException;
import java.util.List;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestBody;
import org.springframework.web.bind.annotation.RequestHeader;
import org.springframework.web.bind.annotation.RestController;
import shop.order.Draft.Line;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.client.Outcome;

/** The checkout. It reads no table, so a duplicate has the same branches after the cart is gone. */
@RestController
class OrderController {
  record Reservation(List<Line> lines) {}

  record Payment(String buyer, long cents) {}

  record Placed(long id) {}

  private final Client client;
  private final OrdersDatabase database;

  OrderController(Client client, OrdersDatabase database) {
    this.client = client;
    this.database = database;
  }

  @PostMapping("/orders")
  Placed place(@RequestHeader("Idempotency-Key") String key, @RequestBody Draft draft)
      throws SQLException {
    Sale sale = Sale.of(draft);
    Branch reserve = Branch.tcc("storage.reserve", new Reservation(sale.lines()));
    Branch pay = Branch.tcc("account.pay", new Payment(sale.buyer(), sale.cents()));
    Branch save = Branch.pivot("order.save", sale);

    String xid = client.attempt(OrderKey.of(draft.buyer(), key));
    database.checkWritable();
    Outcome outcome = client.transaction("order", xid).execute(reserve, pay, save);
    return new Placed(outcome.result("save", Long.class));
  }
}
