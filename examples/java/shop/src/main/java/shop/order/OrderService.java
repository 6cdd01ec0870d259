package shop.order;

import org.springframework.stereotype.Service;
import org.springframework.transaction.annotation.Transactional;
import shop.order.Draft.Line;

/** Saves orders as a shop with a single database would. It does not depend on trypact. */
@Service
class OrderService {
  static class CartChanged extends RuntimeException {}

  static class CouponUsed extends RuntimeException {}

  private final OrderMapper rows;

  OrderService(OrderMapper rows) {
    this.rows = rows;
  }

  @Transactional
  public long save(String xid, Draft draft) {
    for (Line line : draft.lines()) {
      if (!rows.takeFromCart(draft.buyer(), line)) {
        throw new CartChanged();
      }
    }
    if (draft.hasCoupon() && !rows.useCoupon(draft.coupon())) {
      throw new CouponUsed();
    }
    var order = new Order(xid, draft);
    rows.insert(order);
    draft.lines().forEach(line -> rows.insertLine(order.id, line));
    return order.id;
  }
}
