package shop.storage;

import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.web.client.RestClient;
import shop.storage.StorageService.Line;
import trypact.spring.ParticipantConfigurer;
import trypact.spring.RestPropagation;

/** Joins the transactions of its callers, and is the participant `storage`. */
@SpringBootApplication
public class StorageApplication {
  @Bean
  ParticipantConfigurer actions(StorageService storage) {
    return participant ->
        participant.tcc("storage.hold", Line.class, storage::hold, storage::ship, storage::release);
  }

  @Bean
  RestClient accounts(
      RestClient.Builder builder,
      RestPropagation propagation,
      @Value("${ACCOUNT_URL}") String url) {
    return builder.baseUrl(url).apply(propagation::replaceFactory).build();
  }
}
