package trypact.feign;

import feign.Client;
import feign.Request;
import feign.Response;
import java.io.IOException;
import trypact.client.Services;
import trypact.internal.http.Hop;

/** Follows the redirects of a call in place of Feign's client, as {@link Hop} describes. */
record RedirectingClient(Client client, Services services) implements Client {
  @Override
  public Response execute(Request request, Request.Options options) throws IOException {
    if (!options.isFollowRedirects()) {
      return client.execute(request, options);
    }
    var once =
        new Request.Options(
            options.connectTimeout(),
            options.connectTimeoutUnit(),
            options.readTimeout(),
            options.readTimeoutUnit(),
            false);
    Response response = client.execute(request, once);
    return response.status() / 100 == 3 ? follow(request, response, once) : response;
  }

  private Response follow(Request first, Response response, Request.Options once)
      throws IOException {
    Client direct = withoutLoadBalancer(client);
    Request sent = direct == client ? first : response.request();
    var hop = new Hop(sent.httpMethod().name(), sent.url(), sent.headers(), sent.body(), 0);
    while ((hop = next(hop, response)) != null) {
      response.close();
      var request =
          Request.create(
              Request.HttpMethod.valueOf(hop.method()),
              hop.url(),
              hop.headers(),
              hop.body(),
              first.charset(),
              first.requestTemplate());
      response = direct.execute(request, once);
    }
    return response;
  }

  private Hop next(Hop hop, Response response) throws IOException {
    try {
      String location = PropagatingCapability.firstOf(response.headers(), "location");
      return hop.next(response.status(), location, services);
    } catch (IOException error) {
      response.close();
      throw error;
    }
  }

  /** Spring Cloud's clients would take the host of a redirect for the name of a service. */
  private static Client withoutLoadBalancer(Client client) {
    try {
      Object inner = client.getClass().getMethod("getDelegate").invoke(client);
      return inner instanceof Client delegate ? delegate : client;
    } catch (ReflectiveOperationException absent) {
      return client;
    }
  }
}
