package trypact.spring;

import java.lang.reflect.Method;
import java.util.Arrays;
import org.springframework.beans.factory.BeanFactory;
import org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder;
import org.springframework.http.client.ClientHttpRequestFactory;
import trypact.client.Services;

/**
 * Builds request factories as Spring Boot does, except that the library follows their redirects. It
 * calls Boot's public methods by reflection, because Boot 4 has renamed the types of the settings.
 */
record BootRequestFactories(BeanFactory beans, Services services) {
  static final String BUILDER =
      "org.springframework.boot.http.client.ClientHttpRequestFactoryBuilder";

  ClientHttpRequestFactory create() {
    Object builder =
        beans
            .getBeanProvider(ClientHttpRequestFactoryBuilder.class)
            .getIfAvailable(ClientHttpRequestFactoryBuilder::detect);
    Method build =
        Arrays.stream(ClientHttpRequestFactoryBuilder.class.getMethods())
            .filter(method -> method.getName().equals("build") && method.getParameterCount() == 1)
            .findFirst()
            .orElseThrow();
    Class<?> type = build.getParameterTypes()[0];
    try {
      Object settings = beans.getBeanProvider(type).getIfAvailable();
      if (settings == null) {
        settings = type.getMethod("defaults").invoke(null);
      }
      Method redirects = type.getMethod("redirects");
      Class<?> policy = redirects.getReturnType();
      Object dontFollow = policy.getField("DONT_FOLLOW").get(null);
      Object direct = type.getMethod("withRedirects", policy).invoke(settings, dontFollow);
      var factory = (ClientHttpRequestFactory) build.invoke(builder, direct);
      boolean follows = redirects.invoke(settings) != dontFollow;
      return follows ? RedirectingInterceptor.wrap(factory, services) : factory;
    } catch (ReflectiveOperationException error) {
      throw new IllegalStateException(
          "cannot build a request factory from Spring Boot's settings; pass a factory to"
              + " RestPropagation.using",
          error);
    }
  }
}
