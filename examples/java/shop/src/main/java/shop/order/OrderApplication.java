package shop.order;

import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.context.annotation.Bean;
import shop.order.OrderService.CartChanged;
import shop.order.OrderService.CouponUsed;
import trypact.spring.ParticipantConfigurer;

/** Starts the transactions, and is the participant {@code order}, which stores their orders. */
@SpringBootApplication
@EnableFeignClients
public class OrderApplication {
  @Bean
  ParticipantConfigurer actions(OrderService orders) {
    return participant -> {
      participant.refuseOn(CartChanged.class, "cart_changed");
      participant.refuseOn(CouponUsed.class, "coupon_used");
      participant.localPivot(
          "order.save", Sale.class, call -> call.result(orders.save(call.xid(), call.payload())));
    };
  }
}
