package shop.order;

import org.springframework.stereotype.Component;
import shop.order.Draft.Line;
import trypact.participant.Call;
import trypact.participant.Participant;
import trypact.spring.ParticipantConfigurer;

/** The order as a TCC branch, which only {@link FeignOrderController} needs. */
@Component
class OrderBranch implements ParticipantConfigurer {
  private final OrderService orders;
  private final OrderBranchMapper rows;

  OrderBranch(OrderService orders, OrderBranchMapper rows) {
    this.orders = orders;
    this.rows = rows;
  }

  @Override
  public void configure(Participant participant) {
    participant.tcc("order.create", Sale.class, this::create, this::confirm, this::cancel);
  }

  Call.Accepted create(Call<Sale> call) {
    long id = orders.save(call.xid(), call.payload());
    rows.setStatus(id, "pending");
    return call.result(id);
  }

  Call.Accepted confirm(Call<Sale> call) {
    rows.setStatus(call.tryResult(Long.class), "placed");
    return call.ok();
  }

  Call.Accepted cancel(Call<Sale> call) {
    Sale sale = call.payload();
    for (Line line : sale.lines()) {
      // The buyer may have added the item again, and a Cancel must not fail.
      if (!rows.isInCart(sale.buyer(), line.item())) {
        rows.returnToCart(sale.buyer(), line);
      }
    }
    if (sale.hasCoupon()) {
      rows.returnCoupon(sale.coupon());
    }
    rows.setStatus(call.tryResult(Long.class), "cancelled");
    return call.ok();
  }
}
