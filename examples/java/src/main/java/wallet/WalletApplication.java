package wallet;

import trypact.spring.SpringTransactions;
import trypact.spring.TransactionGuard;
import trypact.Client;
import javax.sql.DataSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.context.annotation.Import;
import org.springframework.transaction.PlatformTransactionManager;
import tools.jackson.databind.ObjectMapper;
import trypact.Participant;
import trypact.ParticipantServlet;

/** The participant `wallet`. Only this class depends on trypact. */
@SpringBootApplication
@Import(TransactionGuard.class)
public class WalletApplication {
  public static void main(String[] arguments) {
    SpringApplication.run(WalletApplication.class, arguments);
  }

  @Bean
  ServletRegistrationBean<?> trypact(
      PlatformTransactionManager tm, DataSource db, ObjectMapper json, Wallet wallet) {
    var participant = new Participant(Client.builder().mapper(json).build(), new SpringTransactions(tm, db));
    participant.refuseOn(Wallet.InsufficientFunds.class, "INSUFFICIENT_FUNDS");
    participant.tcc(
        "wallet.debit",
        Wallet.Debit.class,
        call -> { // Try
          wallet.freeze(call.payload());
          return call.ok();
        },
        call -> { // Confirm
          wallet.spend(call.payload());
          return call.ok();
        },
        call -> { // Cancel
          wallet.release(call.payload());
          return call.ok();
        });
    return new ServletRegistrationBean<>(new ParticipantServlet(participant), "/trypact");
  }
}
