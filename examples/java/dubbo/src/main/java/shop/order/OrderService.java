package shop.order;

import java.time.Duration;
import org.apache.dubbo.config.annotation.DubboReference;
import org.springframework.stereotype.Service;
import shop.api.Storage;
import trypact.Decision;
import trypact.client.Branch;
import trypact.client.Client;
import trypact.client.RequestRefused;
import trypact.client.Transaction;
import trypact.client.TransactionCancelled;
import trypact.participant.Call;

@Service
class OrderService {
  /** The decision is UNDECIDED if the request must be retried. */
  record Result(Decision decision, String reason) {}

  private final Client client;
  private final OrderMapper orders;
  @DubboReference private Storage storage;

  OrderService(Client client, OrderMapper orders) {
    this.client = client;
    this.orders = orders;
  }

  Result place(Order order) {
    String xid = client.attempt("order-" + order.id());
    Transaction transaction =
        client
            .transaction("order", xid)
            .requires("account", "storage")
            .timeout(Duration.ofSeconds(20));
    try {
      return transaction.run(
          tx -> {
            tx.add(Branch.tcc("order.create", order));
            storage.sell(order.user(), order.item(), order.count());
            return new Result(Decision.CONFIRM, "");
          });
    } catch (TransactionCancelled cancelled) {
      return new Result(Decision.CANCEL, cancelled.reason());
    } catch (RequestRefused rejected) {
      throw rejected; // The transaction may not exist, as when the token lacks a scope.
    } catch (RuntimeException failed) {
      var outcome = client.get(xid);
      return new Result(outcome.decision(), outcome.reason());
    }
  }

  /** Only a Try can refuse, so a shop with carts or coupons must consume them here. */
  Call.Accepted create(Call<Order> call) {
    orders.save(call.xid(), call.payload(), "pending");
    return call.ok();
  }

  Call.Accepted confirm(Call<Order> call) {
    orders.setStatus(call.xid(), "placed");
    return call.ok();
  }

  Call.Accepted cancel(Call<Order> call) {
    orders.setStatus(call.xid(), "cancelled");
    return call.ok();
  }
}
