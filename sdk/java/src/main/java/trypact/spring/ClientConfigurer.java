package trypact.spring;

import trypact.client.Client;

/**
 * Changes the client of a Spring Boot application, for example to set a proxy or another mapper.
 * These beans run after the properties and the application's mapper have been set.
 */
@FunctionalInterface
public interface ClientConfigurer {
  void configure(Client.Builder client);
}
