package shop.account;

import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import shop.account.AccountService.Payment;
import trypact.spring.ParticipantConfigurer;

/** The participant {@code account}, which takes the money of an order. */
@SpringBootApplication
public class AccountApplication {
  @Bean
  ParticipantConfigurer actions(AccountService accounts) {
    return participant ->
        participant.tcc(
            "account.pay", Payment.class, accounts::freeze, accounts::spend, accounts::release);
  }
}
