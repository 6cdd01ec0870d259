package trypact.client;

import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * The services to which an HTTP client propagates. Any other request, such as that for an OAuth
 * token, carries no transaction and cannot prevent a commit.
 */
public final class Services {
  private record Address(String scheme, String host, int port, String path) {
    boolean contains(Address other) {
      String folder = path.endsWith("/") ? path : path + "/";
      return scheme.equals(other.scheme)
          && host.equals(other.host)
          && port == other.port
          && (other.path + "/").startsWith(folder);
    }
  }

  // java.net.URI finds no host in a name with an underscore, which containers often have.
  private static final Pattern URL =
      Pattern.compile(
          "(?i)(?<scheme>https?)://([^/\\\\?#]*@)?(?<host>[\\w.-]+|\\[[0-9a-f:.]+])"
              + "(:(?<port>\\d{1,5}))?(?<path>/[^?#]*)?([?#].*)?");
  private static final int PORT_MAX = 65535;

  private final List<Address> bases;

  private Services(List<Address> bases) {
    this.bases = bases;
  }

  /**
   * Returns the services with these base URLs, such as "http://account" or "https://shop/storage".
   *
   * @throws IllegalArgumentException if there is no URL, or a malformed URL
   */
  public static Services of(String... baseUrls) {
    if (baseUrls.length == 0) {
      throw new IllegalArgumentException("pass the base URL of each service that joins");
    }
    return new Services(Arrays.stream(baseUrls).map(Services::parseBase).toList());
  }

  /** Returns no service, for a client that only removes copies of the {@code trypact-*} headers. */
  public static Services none() {
    return new Services(List.of());
  }

  /** Whether a URL has the scheme, host and port of a service, and a path at or below its path. */
  public boolean contains(String url) {
    Address address = parse(url);
    return address != null && bases.stream().anyMatch(base -> base.contains(address));
  }

  /**
   * Begins a call that is named by its method and path, or returns {@link OutgoingCall#none} if the
   * URL belongs to none of the services.
   *
   * @param request as for {@link OutgoingCall#begin(String, Object)}
   */
  public OutgoingCall beginCall(String method, String url, Object request) {
    return contains(url)
        ? OutgoingCall.begin(method + " " + parse(url).path, request)
        : OutgoingCall.none();
  }

  private static Address parseBase(String url) {
    Address base = url.matches("[^?#@*,\\s]+") ? parse(url) : null;
    if (base == null || base.port > PORT_MAX) {
      // Without the URL, which may contain a password.
      throw new IllegalArgumentException(
          "a service URL must have the form https://HOST[:PORT][/PATH] or http://...");
    }
    return base;
  }

  /** Returns null for a malformed URL. */
  private static Address parse(String url) {
    Matcher parts = URL.matcher(url);
    if (!parts.matches()) {
      return null;
    }
    String scheme = parts.group("scheme").toLowerCase(Locale.ROOT);
    String host = parts.group("host").toLowerCase(Locale.ROOT);
    String port = parts.group("port");
    String path = parts.group("path");
    int defaultPort = scheme.equals("https") ? 443 : 80;
    return new Address(
        scheme,
        host,
        port == null ? defaultPort : Integer.parseInt(port),
        path == null ? "/" : path);
  }
}
