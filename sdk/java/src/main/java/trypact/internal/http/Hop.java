package trypact.internal.http;

import java.net.ProtocolException;
import java.net.URI;
import java.util.Collection;
import java.util.Locale;
import java.util.Map;
import java.util.Set;
import java.util.TreeMap;
import trypact.client.Services;

/**
 * One request in a chain of redirects, which carries the transaction only until it leaves the
 * services. The HTTP clients cannot follow such a chain themselves, because they copy all headers.
 *
 * @param body null if the request has none
 * @param redirects the number of earlier requests in the chain
 */
public record Hop(
    String method,
    String url,
    Map<String, Collection<String>> headers,
    byte[] body,
    int redirects) {
  // As in HttpURLConnection and in browsers.
  private static final int REDIRECTS_MAX = 20;
  private static final Set<Integer> STATUSES = Set.of(301, 302, 303, 307, 308);
  private static final Set<String> OF_ORIGIN =
      Set.of("authorization", "proxy-authorization", "cookie", "cookie2", "host");

  /**
   * Returns the request that follows a response, or null if that response is the result. Like the
   * JDK's clients, it follows no redirect from HTTPS to HTTP.
   *
   * @throws ProtocolException for a malformed location, and after too many redirects
   */
  public Hop next(int status, String location, Services services) throws ProtocolException {
    if (location == null || !STATUSES.contains(status)) {
      return null;
    }
    URI target = resolve(location);
    URI source = URI.create(url);
    String scheme = target.getScheme();
    if (!scheme.equalsIgnoreCase("https") && !scheme.equalsIgnoreCase(source.getScheme())) {
      return null;
    }
    if (redirects == REDIRECTS_MAX) {
      throw new ProtocolException("the request has more than " + REDIRECTS_MAX + " redirects");
    }
    var kept = new TreeMap<String, Collection<String>>(String.CASE_INSENSITIVE_ORDER);
    kept.putAll(headers);
    boolean isSameOrigin = originOf(source).equals(originOf(target));
    if (!isSameOrigin) {
      OF_ORIGIN.forEach(kept::remove);
    }
    // An unlisted URL has the transaction only if a load balancer has selected it for a service.
    boolean isSameInstance = isSameOrigin && !services.contains(url);
    if (!isSameInstance && !services.contains(target.toString())) {
      kept.keySet().removeIf(name -> name.matches("(?i)trypact-.*"));
    }
    boolean becomesGet =
        status == 303 ? !method.equals("HEAD") : status < 303 && method.equals("POST");
    if (becomesGet) {
      kept.keySet().removeIf(name -> name.matches("(?i)content-.*"));
      return new Hop("GET", target.toString(), kept, null, redirects + 1);
    }
    return new Hop(method, target.toString(), kept, body, redirects + 1);
  }

  private URI resolve(String location) throws ProtocolException {
    try {
      // URI.resolve mishandles a base without a path, and a location that has only a query.
      URI base = URI.create(url);
      base = base.getRawPath().isEmpty() ? base.resolve("/") : base;
      String reference = location.startsWith("?") ? base.getRawPath() + location : location;
      return base.resolve(reference).normalize();
    } catch (IllegalArgumentException malformed) {
      // Without the location, whose query may contain a secret.
      throw new ProtocolException("the location of a redirect is malformed");
    }
  }

  private static String originOf(URI url) {
    String origin = (url.getScheme() + "://" + url.getRawAuthority()).toLowerCase(Locale.ROOT);
    return origin.replaceFirst(origin.startsWith("https:") ? ":443$" : ":80$", "");
  }
}
