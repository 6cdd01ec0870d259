package trypact.dubbo;

import org.apache.dubbo.config.spring.extension.SpringExtensionInjector;
import org.apache.dubbo.rpc.model.ModuleModel;
import org.springframework.context.ApplicationContext;
import trypact.client.Client;

/** Finds the application's client. A default one would lack the application's JSON mapper. */
final class Clients {
  private static final String SPRING = "/org/springframework/context/ApplicationContext.class";
  private static final String MISSING =
      "this service receives a transaction, but has no trypact.client.Client; under Spring declare"
          + " one such bean, and otherwise call"
          + " ApplicationModel.defaultModel().getBeanFactory().registerBean(client)";

  private Clients() {}

  /**
   * Returns the client among Dubbo's own beans, or else among those of Spring.
   *
   * @throws IllegalStateException if there is none
   */
  static Client of(ModuleModel module) {
    Client client = module.getBeanFactory().getBean(Client.class);
    if (client == null && Clients.class.getResource(SPRING) != null) {
      client = InSpring.find(module);
    }
    if (client == null) {
      throw new IllegalStateException(MISSING);
    }
    return client;
  }

  /** A class of its own, which an application without Spring never loads. */
  private static final class InSpring {
    static Client find(ModuleModel module) {
      ApplicationContext context = SpringExtensionInjector.get(module).getContext();
      return context == null ? null : context.getBeanProvider(Client.class).getIfUnique();
    }
  }
}
