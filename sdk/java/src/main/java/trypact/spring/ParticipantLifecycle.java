package trypact.spring;

import static java.lang.System.Logger.Level.INFO;

import java.io.IOException;
import java.net.InetSocketAddress;
import java.net.URI;
import javax.net.ssl.SSLContext;
import org.springframework.beans.factory.DisposableBean;
import org.springframework.context.SmartLifecycle;
import trypact.client.TrypactException;
import trypact.participant.Participant;
import trypact.participant.ParticipantServer;
import trypact.participant.Registration;

/**
 * Serves and registers a participant while its application runs. It can start again after a stop,
 * as Spring's cache of test contexts requires.
 */
final class ParticipantLifecycle implements SmartLifecycle, DisposableBean {
  // It starts before the web server, the listeners of brokers and the executors (MAX_VALUE / 2).
  // It stops after they have drained, because their work may wait for this instance's branches.
  // The connections that handlers use, such as those to Redis, have the phase 0 and stop later.
  private static final int PHASE = Integer.MAX_VALUE / 4;

  private final Participant participant;
  private final TrypactProperties properties;
  // Null for http://.
  private final SSLContext tls;
  // Both are null while the lifecycle is stopped, and a fixed URL has no registration.
  private volatile ParticipantServer server;
  private Registration registration;

  ParticipantLifecycle(Participant participant, TrypactProperties properties, SSLContext tls) {
    this.participant = participant;
    this.properties = properties;
    this.tls = tls;
  }

  @Override
  public synchronized void start() {
    var address = ParticipantAddress.of(properties.host, properties.url.getHost());
    server = listen(new InetSocketAddress(address.bound(), properties.port));
    URI url = address.url(tls == null ? "http" : "https", server.port());
    if (properties.hasFixedUrl()) {
      System.getLogger("trypact").log(INFO, "the participant listens at " + url);
      return;
    }
    try {
      registration = participant.register(url);
    } catch (TrypactException rejected) {
      stop();
      throw new IllegalStateException(
          "%s. The URL %s follows from the properties trypact.participant.host, .port and"
                  .formatted(rejected.getMessage(), url)
              + " .ssl-bundle, and the token from trypact.token-file",
          rejected);
    }
  }

  private ParticipantServer listen(InetSocketAddress address) {
    try {
      return tls == null
          ? ParticipantServer.start(participant, address)
          : ParticipantServer.start(participant, address, tls);
    } catch (IOException error) {
      // Without the cause, for which Spring Boot would advise changing the web server's port.
      throw TrypactProperties.invalid(
          TrypactProperties.PORT,
          "must be a free port other than server.port, but %s has failed: %s"
              .formatted(address, error));
    }
  }

  /** Deregisters first, so that the calls in flight still get an answer. */
  @Override
  public synchronized void stop() {
    if (registration != null) {
      registration.close();
      registration = null;
    }
    if (server != null) {
      server.close();
      server = null;
    }
  }

  /** After a failed start, the server's thread would otherwise keep the process alive. */
  @Override
  public void destroy() {
    stop();
  }

  @Override
  public boolean isRunning() {
    return server != null;
  }

  @Override
  public int getPhase() {
    return PHASE;
  }
}
