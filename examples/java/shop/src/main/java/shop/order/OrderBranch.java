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
    participant.tcc("order.create", Draft.class, this::create, this::confirm, this::cancel);
  }

  Call.Accepted create(Call<Draft> call) {
    long id = orders.save(call.xid(), call.payload());
    rows.setStatus(id, "pending");
    return call.result(id);
  }

  Call.Accepted confirm(Call<Draft> call) {
    rows.setStatus(call.tryResult(Long.class), "placed");
    return call.ok();
  }

  Call.Accepted cancel(Call<Draft> call) {
    Draft draft = call.payload();
    for (Line line : draft.lines()) {
      // The buyer may have added the item again, and a Cancel must not fail.
      if (!rows.isInCart(draft.buyer(), line.item())) {
        rows.returnToCart(draft.buyer(), line);
      }
    }
    if (draft.hasCoupon()) {
      rows.returnCoupon(draft.coupon());
    }
    rows.setStatus(call.tryResult(Long.class), "cancelled");
    return call.ok();
  }
}
