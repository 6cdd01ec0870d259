package trypact.internal.jdbc;

import java.lang.reflect.Method;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Set;
import javax.sql.DataSource;

/**
 * A DataSource that selects one of several databases for each connection: Spring's
 * AbstractRoutingDataSource, or the dynamic-datasource of MyBatis-Plus.
 *
 * <p>It uses reflection, because an application may lack either library, and because Spring's
 * methods are protected.
 */
public final class Router {
  /**
   * The database that a router selects for the current thread.
   *
   * @param keys the lookup key of the router, and those of further routers behind it
   * @param pool null if a strict router selects none
   */
  public record Selection(List<Object> keys, DataSource pool) {
    /** Equal keys suffice, because a key may stand for a group of pools that take turns. */
    public boolean isSameDatabase(Selection other) {
      return keys.equals(other.keys) || (pool != null && pool == other.pool);
    }
  }

  /** The methods of one library. That for the key may be static. */
  private record Library(Class<?> type, Method key, Method target, Method targets) {}

  private static final List<Library> LIBRARIES = installedLibraries();

  private final Library library;
  private final Object router;

  private Router(Library library, Object router) {
    this.library = library;
    this.router = router;
  }

  /** Returns the router of a DataSource, even behind proxies, or null. */
  public static Router of(DataSource database) {
    for (Library library : LIBRARIES) {
      if (library.type.isInstance(database)) {
        return new Router(library, database);
      }
    }
    for (Library library : LIBRARIES) {
      try {
        if (database.isWrapperFor(library.type)) {
          return new Router(library, database.unwrap(library.type));
        }
      } catch (SQLException | RuntimeException notThisLibrary) {
        // A router of the other library passes the question on to a target, and may have none.
      }
    }
    return null;
  }

  /** Returns the lookup keys of all current targets. */
  public Set<?> keys() {
    return ((Map<?, ?>) invoke(library.targets)).keySet();
  }

  /** Returns the lookup key of this thread, or null. */
  public Object currentKey() {
    return invoke(library.key);
  }

  public Selection selection() {
    var keys = new ArrayList<Object>();
    DataSource target = null;
    for (Router next = this; next != null; next = target == null ? null : of(target)) {
      keys.add(next.currentKey());
      target = (DataSource) next.invoke(next.library.target);
    }
    return new Selection(keys, target);
  }

  /** Returns null after an exception, which a strict router throws while nothing is selected. */
  private Object invoke(Method method) {
    try {
      return method.invoke(router);
    } catch (ReflectiveOperationException nothingSelected) {
      return null;
    }
  }

  private static List<Library> installedLibraries() {
    var libraries = new ArrayList<Library>();
    Class<?> spring = find("org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource");
    if (spring != null) {
      libraries.add(
          new Library(
              spring,
              method(spring, "determineCurrentLookupKey"),
              method(spring, "determineTargetDataSource"),
              method(spring, "getResolvedDataSources")));
    }
    Class<?> dynamic = find("com.baomidou.dynamic.datasource.DynamicRoutingDataSource");
    if (dynamic != null) {
      Class<?> holder =
          find("com.baomidou.dynamic.datasource.toolkit.DynamicDataSourceContextHolder");
      libraries.add(
          new Library(
              dynamic,
              method(holder, "peek"),
              method(dynamic, "determineDataSource"),
              method(dynamic, "getDataSources")));
    }
    return libraries;
  }

  private static Class<?> find(String name) {
    try {
      return Class.forName(name);
    } catch (ClassNotFoundException missing) {
      return null;
    }
  }

  private static Method method(Class<?> type, String name) {
    try {
      Method method = type.getDeclaredMethod(name);
      method.setAccessible(true);
      return method;
    } catch (NoSuchMethodException error) {
      throw new LinkageError("trypact does not support this version of " + type.getName(), error);
    }
  }
}
