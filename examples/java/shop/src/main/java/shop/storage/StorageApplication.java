package shop.storage;

import trypact.spring.SpringTransactions;
import trypact.spring.TransactionGuard;
import trypact.spring.JoiningFilter;
import javax.sql.DataSource;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.Client;
import trypact.Participant;
import trypact.ParticipantServlet;

/** Joins the transactions of its callers, and is the participant `storage`. */
@SpringBootApplication
@Import({Client.class, JoiningFilter.class, TransactionGuard.class})
public class StorageApplication {
  @Bean
  ServletRegistrationBean<?> trypact(
      Client client, PlatformTransactionManager tm, DataSource db, StorageService storage) {
    var participant = new Participant(client, new SpringTransactions(tm, db));
    participant.tcc(
        "storage.hold", StorageService.Line.class, storage::hold, storage::ship, storage::release);
    return new ServletRegistrationBean<>(new ParticipantServlet(participant), "/trypact");
  }
}
