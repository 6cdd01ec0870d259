package trypact.spring;

import javax.net.ssl.SSLContext;
import org.springframework.beans.factory.ObjectProvider;
import org.springframework.boot.autoconfigure.AutoConfiguration;
import org.springframework.boot.autoconfigure.condition.ConditionalOnBean;
import org.springframework.boot.ssl.SslBundles;
import org.springframework.context.annotation.Bean;
import trypact.client.LocalPivotAction;
import trypact.participant.Participant;
import trypact.testing.Calls;
import trypact.testing.TrypactTest;

/**
 * Serves the {@link Participant} of a Spring Boot application, and registers it as an instance. A
 * test that must receive no calls names this class in {@code spring.autoconfigure.exclude}.
 */
@AutoConfiguration(after = TrypactAutoConfiguration.class)
@ConditionalOnBean({Participant.class, TrypactProperties.class})
public class ParticipantServerAutoConfiguration {
  @Bean
  ParticipantLifecycle trypactParticipantLifecycle(
      ObjectProvider<Participant> participants,
      ObjectProvider<ParticipantConfigurer> configurers,
      ObjectProvider<LocalPivotAction<?, ?>> pivots,
      ObjectProvider<Calls<?>> standIns,
      ObjectProvider<TrypactTest> tests,
      TrypactProperties properties,
      ObjectProvider<SslBundles> bundles) {
    // Even if one is primary, because the others would silently not be served.
    if (participants.stream().count() > 1) {
      throw new IllegalStateException(
          "the application has several beans of the type Participant; declare one, which can have"
              + " the actions of several names, and a map of several databases");
    }
    // Only now, so that a service which a configurer needs can itself depend on the participant.
    Participant participant = participants.getObject();
    configurers.orderedStream().forEach(configurer -> configurer.configure(participant));
    // Iterating creates these beans even if they are lazy, and they add their actions then.
    pivots.forEach(_ -> {});
    standIns.forEach(_ -> {});
    TrypactTest test = tests.getIfAvailable();
    if (test != null) {
      return ParticipantLifecycle.of(participant, test);
    }
    if (properties.hasFixedUrl()) {
      participant.signingSecret(properties.signingSecret);
    }
    String bundle = properties.participantSslBundle;
    SSLContext tls =
        bundle == null
            ? null
            : TrypactAutoConfiguration.sslContext(
                bundles, TrypactProperties.PARTICIPANT_SSL_BUNDLE, bundle);
    return ParticipantLifecycle.of(participant, properties, tls);
  }
}
