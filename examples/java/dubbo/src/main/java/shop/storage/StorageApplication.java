package shop.storage;

import org.apache.dubbo.config.spring.context.annotation.EnableDubbo;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import shop.storage.StorageService.Line;
import trypact.spring.ParticipantConfigurer;

/** Joins the transactions of its callers, and is the participant {@code storage}. */
@SpringBootApplication
@EnableDubbo
public class StorageApplication {
  @Bean
  ParticipantConfigurer actions(StorageService storage) {
    return participant ->
        participant.tcc("storage.hold", Line.class, storage::hold, storage::ship, storage::release);
  }
}
