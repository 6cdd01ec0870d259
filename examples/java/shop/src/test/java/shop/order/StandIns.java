package shop.order;

import org.springframework.boot.test.context.TestConfiguration;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.core.JdbcTemplate;
import shop.order.OrderController.Payment;
import shop.order.OrderController.Reservation;
import trypact.participant.Call;
import trypact.participant.Refuse;
import trypact.spring.ParticipantConfigurer;

/** Serves the actions of storage and account, so that a test needs neither service. */
@TestConfiguration
class StandIns {
  @Bean
  ParticipantConfigurer standInActions(JdbcTemplate db) {
    db.execute("CREATE TABLE IF NOT EXISTS payments (buyer VARCHAR(64), cents BIGINT)");
    return participant -> {
      participant.tcc("storage.reserve", Reservation.class, Call::ok, Call::ok, Call::ok);
      participant.tcc(
          "account.pay",
          Payment.class,
          call -> { // Try
            if (call.payload().cents() > 5000) {
              throw new Refuse("no_money");
            }
            return call.ok();
          },
          call -> { // Confirm
            Payment payment = call.payload();
            db.update("INSERT INTO payments VALUES (?, ?)", payment.buyer(), payment.cents());
            return call.ok();
          },
          Call::ok);
    };
  }
}
