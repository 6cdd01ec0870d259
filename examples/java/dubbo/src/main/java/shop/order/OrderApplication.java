package shop.order;

import org.apache.dubbo.config.spring.context.annotation.EnableDubbo;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import trypact.spring.ParticipantConfigurer;

/** Starts the transactions, and is the participant {@code order}, which stores their orders. */
@SpringBootApplication
@EnableDubbo
public class OrderApplication {
  @Bean
  ParticipantConfigurer actions(OrderService orders) {
    return participant ->
        participant.tcc(
            "order.create", Order.class, orders::create, orders::confirm, orders::cancel);
  }
}
