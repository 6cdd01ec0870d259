package trypact.spring;

import java.lang.reflect.Method;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.function.Supplier;
import org.springframework.beans.factory.NoUniqueBeanDefinitionException;
import org.springframework.beans.factory.SmartInitializingSingleton;
import org.springframework.boot.SpringBootVersion;
import org.springframework.boot.context.properties.bind.Bindable;
import org.springframework.boot.context.properties.bind.Binder;
import org.springframework.context.ApplicationContext;
import org.springframework.http.MediaType;
import org.springframework.http.converter.HttpMessageConverter;
import org.springframework.util.ClassUtils;
import org.springframework.util.ReflectionUtils;
import org.springframework.web.servlet.mvc.method.annotation.RequestMappingHandlerAdapter;

/**
 * Finds the Jackson mapper with which the application's controllers convert JSON. Without Spring
 * MVC it is the mapper that is a bean, and without such a bean it is null.
 *
 * <p>The search waits until all beans exist. A WebMvcConfigurer can replace the mapper, and may
 * itself depend on a bean that needs the client.
 */
final class ApplicationMapper implements Supplier<Object>, SmartInitializingSingleton {
  private static final String JACKSON_2 = "com.fasterxml.jackson.databind.ObjectMapper";
  private static final String JACKSON_3 = "tools.jackson.databind.ObjectMapper";
  private static final String MVC = "org.springframework.web.servlet.DispatcherServlet";

  private final ApplicationContext context;
  // The types of mappers that the application has, with the default of its Spring Boot first.
  private final List<Class<?>> types;
  // Null until the search has ended.
  private volatile Optional<Object> found;

  ApplicationMapper(ApplicationContext context) {
    this.context = context;
    boolean isBoot3 = SpringBootVersion.getVersion().startsWith("3.");
    List<String> names = isBoot3 ? List.of(JACKSON_2, JACKSON_3) : List.of(JACKSON_3, JACKSON_2);
    this.types = names.stream().filter(this::isPresent).<Class<?>>map(this::load).toList();
  }

  @Override
  public Object get() {
    if (found == null) {
      found = ofControllers().or(this::ofBeans);
    }
    return found.orElse(null);
  }

  /** Searches at startup, so that an ambiguous mapper does not fail the first order instead. */
  @Override
  public void afterSingletonsInstantiated() {
    get();
  }

  private Optional<Object> ofControllers() {
    if (!isPresent(MVC)) {
      return Optional.empty();
    }
    return Mvc.mappers(context).stream()
        .filter(mapper -> types.stream().anyMatch(type -> type.isInstance(mapper)))
        .findFirst();
  }

  private Optional<Object> ofBeans() {
    for (Class<?> type : types) {
      try {
        Object mapper = context.getBeanProvider(type).getIfAvailable();
        if (mapper != null) {
          return Optional.of(mapper);
        }
      } catch (NoUniqueBeanDefinitionException several) {
        throw new IllegalStateException(
            "the mapper for payloads is one of %s; mark it as @Primary"
                .formatted(several.getBeanNamesFound()));
      }
    }
    rejectUnusedSettings();
    return Optional.empty();
  }

  /** Other services with the same settings would send names and times that this one misreads. */
  private void rejectUnusedSettings() {
    var settings = Bindable.mapOf(String.class, Object.class);
    if (Binder.get(context.getEnvironment()).bind("spring.jackson", settings).isBound()) {
      throw new IllegalStateException(
          "the properties spring.jackson.* would not apply to payloads, because the application has"
              + " no mapper; add spring-boot-starter-json (in Spring Boot 4,"
              + " spring-boot-starter-jackson), or remove them");
    }
  }

  private boolean isPresent(String name) {
    return ClassUtils.isPresent(name, context.getClassLoader());
  }

  private Class<?> load(String name) {
    return ClassUtils.resolveClassName(name, context.getClassLoader());
  }

  /** A class of its own, because the application may lack Spring MVC. */
  private static final class Mvc {
    private static final String ADAPTER = "requestMappingHandlerAdapter";

    /** Returns the mappers of the converters for JSON, in the order in which they are tried. */
    static List<Object> mappers(ApplicationContext context) {
      if (!context.containsBean(ADAPTER)
          || !(context.getBean(ADAPTER) instanceof RequestMappingHandlerAdapter adapter)) {
        return List.of();
      }
      return adapter.getMessageConverters().stream()
          .filter(converter -> converter.canWrite(Map.class, MediaType.APPLICATION_JSON))
          .flatMap(converter -> mapperOf(converter).stream())
          .toList();
    }

    /** Calls the getter by its name, because only Spring 7 has the converter for Jackson 3. */
    private static Optional<Object> mapperOf(HttpMessageConverter<?> converter) {
      for (String name : List.of("getObjectMapper", "getMapper")) {
        Method getter = ClassUtils.getMethodIfAvailable(converter.getClass(), name);
        if (getter != null) {
          ReflectionUtils.makeAccessible(getter);
          return Optional.ofNullable(ReflectionUtils.invokeMethod(getter, converter));
        }
      }
      return Optional.empty();
    }
  }
}
