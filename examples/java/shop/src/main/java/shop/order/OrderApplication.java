package shop.order;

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
import trypact.PropagatingCapability;
import trypact.SpringTransactions;
import trypact.TransactionGuard;

/** Starts the transactions, and is the participant `order`, which receives their decisions. */
@SpringBootApplication
@EnableFeignClients
@Import({Client.class, PropagatingCapability.class, TransactionGuard.class})
public class OrderApplication {
  @Bean
  ServletRegistrationBean<?> trypact(
      PlatformTransactionManager tm, DataSource db, OrderService orders) {
    var participant = new Participant(new SpringTransactions(tm, db));
    participant.message("order.settle", Order.class, orders::settle);
    return new ServletRegistrationBean<>(new ParticipantServlet(participant), "/trypact");
  }
}
