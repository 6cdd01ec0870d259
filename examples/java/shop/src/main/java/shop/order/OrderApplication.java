package shop.order;

import trypact.spring.SpringTransactions;
import trypact.spring.TransactionGuard;
import trypact.feign.PropagatingCapability;
import javax.sql.DataSource;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.cloud.openfeign.EnableFeignClients;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.Client;
import trypact.Participant;
import trypact.ParticipantServlet;

/** Starts the transactions, and is the participant `order`, which receives their decisions. */
@SpringBootApplication
@EnableFeignClients
@Import({Client.class, PropagatingCapability.class, TransactionGuard.class})
public class OrderApplication {
  @Bean
  ServletRegistrationBean<?> trypact(
      Client client, PlatformTransactionManager tm, DataSource db, OrderService orders) {
    var participant = new Participant(client, new SpringTransactions(tm, db));
    participant.message("order.settle", Order.class, orders::settle);
    return new ServletRegistrationBean<>(new ParticipantServlet(participant), "/trypact");
  }
}
