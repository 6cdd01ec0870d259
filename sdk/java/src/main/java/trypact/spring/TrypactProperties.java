package trypact.spring;

import java.net.URI;
import java.net.URISyntaxException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.boot.convert.DurationStyle;
import org.springframework.core.env.ConfigurableEnvironment;
import trypact.client.Services;
import trypact.internal.ParticipantAddress.HostAndPorts;
import trypact.internal.Variables;

/**
 * The properties {@code trypact.*}, which {@code spring-configuration-metadata.json} describes for
 * IDEs. A property that is missing or empty is null. No error quotes a value, because it may be a
 * secret.
 */
final class TrypactProperties {
  static final String URL = "trypact.url";
  static final String TOKEN = "trypact.token";
  static final String TOKEN_FILE = "trypact.token-file";
  static final String REQUEST_TIMEOUT = "trypact.request-timeout";
  static final String CA = "trypact.ca";
  static final String SSL_BUNDLE = "trypact.ssl-bundle";
  static final String SERVICES = "trypact.services";
  static final String LISTEN = "trypact.participant.listen";
  static final String ADVERTISE = "trypact.participant.advertise";
  static final String PORT = "trypact.participant.port";
  static final String HOST = "trypact.participant.host";
  static final String PARTICIPANT_SSL_BUNDLE = "trypact.participant.ssl-bundle";
  static final String SIGNING_SECRET = "trypact.participant.signing-secret";
  static final List<String> NAMES =
      List.of(
          URL,
          TOKEN,
          TOKEN_FILE,
          REQUEST_TIMEOUT,
          CA,
          SSL_BUNDLE,
          SERVICES,
          LISTEN,
          ADVERTISE,
          PORT,
          HOST,
          PARTICIPANT_SSL_BUNDLE,
          SIGNING_SECRET);

  private static final String SERVICES_REMEDY =
      "; set it to the base URLs of the services that receive transactions, such as"
          + " http://storage,https://account:8443, or to the word none";

  // A name, or an address of IPv4 or IPv6.
  private static final String HOST_PATTERN = "[A-Za-z0-9.-]+|[0-9A-Fa-f]*(:[0-9A-Fa-f.]*){2,}";

  // The client's URL until TrypactTest replaces it with the address of its coordinator. No server
  // can listen on port 0.
  private static final URI UNTIL_TEST_STARTS = URI.create("http://127.0.0.1:0");

  final URI url;
  final String token;
  final Path tokenFile;
  final Duration requestTimeout;
  final String ca;
  final String sslBundle;
  // The arguments of Participant.start, in which the properties `port` and `host` take precedence.
  final String listen;
  final String advertise;
  final String participantSslBundle;
  final String signingSecret;
  private final Services services;
  private final Binder binder;
  private final boolean isTest;

  /**
   * Throws IllegalStateException for a misspelt, missing, invalid or contradictory property.
   *
   * @param isTest whether a test has its own coordinator. The addresses and the credentials of the
   *     real one are then ignored, because their files are usually missing.
   */
  TrypactProperties(ConfigurableEnvironment environment, boolean isTest) {
    this.isTest = isTest;
    binder = Binder.get(environment);
    PropertyNames.check(environment, NAMES);
    url = isTest ? UNTIL_TEST_STARTS : readUrl();
    token = read(TOKEN);
    tokenFile = readTokenFile();
    requestTimeout = readRequestTimeout();
    sslBundle = read(SSL_BUNDLE);
    services = readServices();
    participantSslBundle = read(PARTICIPANT_SSL_BUNDLE);
    signingSecret = read(SIGNING_SECRET);
    ca = read(CA);
    int port = readPort();
    String host = readHost();
    // The wildcard of a fixed URL only selects the interfaces.
    boolean isWildcard = host != null && host.matches("[0.:]+");
    listen = port == 0 ? read(LISTEN) : (isWildcard ? "0.0.0.0:" : ":") + port;
    advertise = host == null || isWildcard ? read(ADVERTISE) : host;
    if (isWildcard && !hasFixedUrl()) {
      throw invalid(HOST, "is a wildcard; set it to an address that the coordinator can call");
    }
    rejectContradictions();
  }

  /**
   * Whether the coordinator calls a URL of {@code trypact participant add} instead of an instance.
   */
  boolean hasFixedUrl() {
    return signingSecret != null;
  }

  /** Throws if the property is missing, so that no client silently propagates to no service. */
  Services services() {
    if (services == null) {
      throw invalid(
          SERVICES, "is missing, but Feign or RestPropagation needs it" + SERVICES_REMEDY);
    }
    return services;
  }

  static IllegalStateException invalid(String name, String problem) {
    return new IllegalStateException(
        "the property %s (or %s) %s".formatted(name, PropertyNames.variableOf(name), problem));
  }

  private String read(String name) {
    if (isTest && !name.equals(REQUEST_TIMEOUT)) {
      return null;
    }
    String value = Variables.trim(binder.bind(name, String.class).orElse(""));
    rejectPlaceholder(name, value);
    return value.isEmpty() ? null : value;
  }

  private static void rejectPlaceholder(String name, String value) {
    // Spring Boot keeps such a placeholder as text, which would then serve as a secret.
    if (value.matches(".*\\$\\{.+}.*")) {
      throw invalid(name, "has a placeholder without a value; set the variable that it names");
    }
  }

  private Services readServices() {
    String[] urls = binder.bind(SERVICES, String[].class).orElse(new String[0]);
    if (urls.length == 0) {
      return null;
    }
    String text = String.join(",", urls);
    rejectPlaceholder(SERVICES, text);
    try {
      return text.equals("none") ? Services.none() : Services.of(urls);
    } catch (IllegalArgumentException malformed) {
      throw invalid(SERVICES, "is invalid" + SERVICES_REMEDY);
    }
  }

  private URI readUrl() {
    String remedy =
        "; set it to the coordinator's HTTP address, such as http://127.0.0.1:7080 for"
            + " `trypact dev`";
    String text = read(URL);
    if (text == null) {
      throw invalid(URL, "is missing" + remedy);
    }
    try {
      URI parsed = new URI(text);
      if (text.matches("https?://[^@?#]+") && parsed.getHost() != null) {
        return parsed;
      }
    } catch (URISyntaxException malformed) {
      // Its message would quote the URL.
    }
    throw invalid(URL, "is invalid" + remedy);
  }

  private Path readTokenFile() {
    String text = read(TOKEN_FILE);
    if (text == null) {
      return null;
    }
    Path file = Path.of(text);
    if (!Files.isReadable(file) || Files.isDirectory(file)) {
      throw invalid(
          TOKEN_FILE, "names no readable file; set it to the path of a file with a token");
    }
    return file;
  }

  private Duration readRequestTimeout() {
    String text = read(REQUEST_TIMEOUT);
    if (text == null) {
      return null;
    }
    // Spring Boot would read a number without a unit as milliseconds.
    if (text.matches("\\d{1,9}(ms|s|m|h)|PT(\\d{1,9}[HMS])+")) {
      Duration duration = DurationStyle.detectAndParse(text);
      if (!duration.isZero()) {
        return duration;
      }
    }
    throw invalid(REQUEST_TIMEOUT, "must be a positive time with its unit, such as 60s");
  }

  private int readPort() {
    String text = read(PORT);
    if (text == null) {
      return 0;
    }
    if (!text.matches("\\d{1,5}") || Integer.parseInt(text) > 65535) {
      throw invalid(PORT, "must be from 1 to 65535, or 0 for a free port");
    }
    return Integer.parseInt(text);
  }

  private String readHost() {
    String text = read(HOST);
    if (text != null && !text.matches(HOST_PATTERN)) {
      throw invalid(HOST, "must be a name or an address, without a scheme or a port");
    }
    return text;
  }

  private void rejectContradictions() {
    if (token != null && tokenFile != null) {
      throw invalid(TOKEN, "contradicts " + TOKEN_FILE + "; set only one of them");
    }
    if (sslBundle != null && !url.getScheme().equals("https")) {
      throw invalid(SSL_BUNDLE, "has no effect without TLS; let " + URL + " begin with https://");
    }
    if (hasFixedUrl() && HostAndPorts.ofListen(listen).first() == 0) {
      throw invalid(
          PORT,
          "is missing; set the port of the fixed URL, or remove %s so that the instance registers"
              .formatted(SIGNING_SECRET));
    }
  }
}
