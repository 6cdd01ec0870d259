package shop.account;

import org.apache.dubbo.config.spring.context.annotation.EnableDubbo;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import shop.account.AccountService.Debit;
import trypact.spring.ParticipantConfigurer;

/** Joins the transactions of its callers, and is the participant {@code account}. */
@SpringBootApplication
@EnableDubbo
public class AccountApplication {
  @Bean
  ParticipantConfigurer actions(AccountService accounts) {
    return participant ->
        participant.saga("account.debit", Debit.class, accounts::take, accounts::refund);
  }
}
