package shop.storage;

import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder;
import org.springframework.boot.http.client.HttpClientSettings;
import org.springframework.boot.http.client.HttpRedirects;
import org.springframework.context.annotation.Bean;
import org.springframework.web.client.RestClient;
import shop.storage.StorageService.Line;
import trypact.spring.ParticipantConfigurer;
import trypact.spring.PropagatingInterceptor;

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
      ClientHttpRequestFactoryBuilder<?> factories,
      HttpClientSettings settings,
      PropagatingInterceptor propagating,
      @Value("${ACCOUNT_URL}") String url) {
    // Boot's own factory would pass the transaction to any host in a redirect.
    var factory = factories.build(settings.withRedirects(HttpRedirects.DONT_FOLLOW));
    return builder
        .baseUrl(url)
        .requestFactory(propagating.followingRedirects(factory))
        .requestInterceptor(propagating)
        .build();
  }
}
