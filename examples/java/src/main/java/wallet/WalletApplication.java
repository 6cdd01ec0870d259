package wallet;

import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import trypact.spring.ParticipantConfigurer;

/** The participant {@code wallet}. Only this class depends on trypact. */
@SpringBootApplication
public class WalletApplication {
  public static void main(String[] arguments) {
    SpringApplication.run(WalletApplication.class, arguments);
  }

  @Bean
  ParticipantConfigurer actions(Wallet wallet) {
    return participant -> {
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
    };
  }
}
