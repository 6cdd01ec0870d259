package wallet;

import javax.sql.DataSource;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.web.servlet.ServletRegistrationBean;
import org.springframework.context.annotation.Bean;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.Participant;
import trypact.ParticipantServlet;
import trypact.SpringTransactions;

/** The participant `wallet`. Only the bean below depends on trypact. */
@SpringBootApplication
public class WalletApplication {
  public static void main(String[] arguments) {
    SpringApplication.run(WalletApplication.class, arguments);
  }

  @Bean
  ServletRegistrationBean<?> trypact(PlatformTransactionManager tm, DataSource db, Wallet wallet) {
    var participant = new Participant(new SpringTransactions(tm, db));
    participant.refuseOn(Wallet.InsufficientFunds.class, "INSUFFICIENT_FUNDS");
    participant.tcc(
        "wallet.debit",
        Wallet.Debit.class,
        call -> { // Try
          wallet.freeze(call.payload());
          return call.ok();
        },
        call -> wallet.spend(call.payload()), // Confirm
        call -> wallet.release(call.payload())); // Cancel
    return new ServletRegistrationBean<>(new ParticipantServlet(participant), "/trypact");
  }
}
