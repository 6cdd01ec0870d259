package trypact.spring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static trypact.client.Action.messageAction;

import com.zaxxer.hikari.HikariDataSource;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import javax.sql.DataSource;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.condition.EnabledIfEnvironmentVariable;
import org.springframework.boot.Banner;
import org.springframework.boot.WebApplicationType;
import org.springframework.boot.builder.SpringApplicationBuilder;
import org.springframework.context.annotation.Bean;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.client.Client;
import trypact.client.MessageAction;
import trypact.participant.Database;
import trypact.participant.RateLimit;
import trypact.testing.TrypactTest;

/** A rate limit that a configurer declares, on the clock of the test package. */
@EnabledIfEnvironmentVariable(named = Database.VARIABLE, matches = ".+")
@Timeout(120)
class RateLimitClockTest {
  private static final MessageAction<Integer> REMIND = messageAction("mail.remind", Integer.class);

  @AutoConfigureTrypactTest
  static class Mail {
    final AtomicInteger sent = new AtomicInteger();

    @Bean
    HikariDataSource database() {
      var pool = new HikariDataSource();
      pool.setJdbcUrl(Database.all().get(0).url);
      pool.setMaximumPoolSize(2);
      return pool;
    }

    @Bean
    PlatformTransactionManager manager(DataSource database) {
      return new DataSourceTransactionManager(database);
    }

    @Bean
    ParticipantConfigurer actions() {
      return participant -> {
        participant.message(
            REMIND,
            call -> {
              sent.incrementAndGet();
              return call.ok();
            });
        // This rate allows one call in 200 s.
        participant.rateLimit(REMIND, RateLimit.of("smtp", 0.01).requests(2));
      };
    }
  }

  @Test
  void advanceMovesARateLimit() {
    var application =
        new SpringApplicationBuilder(AutoConfigurationTest.Initiator.class, Mail.class)
            .web(WebApplicationType.NONE)
            .bannerMode(Banner.Mode.OFF);
    var counts = new ArrayList<Integer>();

    try (var context = application.run()) {
      for (int number = 0; number < 3; number++) {
        context.getBean(Client.class).transaction("remind").execute(REMIND.with(number));
      }
      for (int seconds : List.of(1, 120, 120, 240)) {
        context.getBean(TrypactTest.class).advance(Duration.ofSeconds(seconds));
        counts.add(context.getBean(Mail.class).sent.get());
      }
    }

    assertEquals(List.of(1, 1, 2, 3), counts);
  }
}
