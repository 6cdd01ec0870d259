package trypact.spring;

import java.lang.reflect.Method;
import java.util.AbstractMap;
import java.util.HashMap;
import java.util.Set;
import java.util.function.Consumer;
import javax.sql.DataSource;
import org.springframework.jdbc.datasource.lookup.AbstractRoutingDataSource;
import org.springframework.util.ReflectionUtils;
import trypact.Envelope;
import trypact.Transactions;
import trypact.internal.Routines;

/** A live view of a router's targets, whose transactions select their tenant before they begin. */
final class SpringTenants<K> extends AbstractMap<String, Transactions> {
  // Applications implement this protected method. Only its result shows that a selection works,
  // because the router silently uses its default for a missing or unknown key.
  private static final Method LOOKUP_KEY =
      ReflectionUtils.findMethod(AbstractRoutingDataSource.class, "determineCurrentLookupKey");

  private final SpringTransactions transactions;
  private final AbstractRoutingDataSource router;
  private final Consumer<K> select;
  private final Runnable clear;

  SpringTenants(
      SpringTransactions transactions, DataSource database, Consumer<K> select, Runnable clear) {
    this.transactions = transactions;
    this.router = (AbstractRoutingDataSource) Routines.routerOf(database);
    this.select = select;
    this.clear = clear;
    if (router == null) {
      throw new IllegalArgumentException(
          "tenants needs an AbstractRoutingDataSource; otherwise pass a map of Transactions");
    }
    ReflectionUtils.makeAccessible(LOOKUP_KEY);
  }

  @Override
  public Set<Entry<String, Transactions>> entrySet() {
    var tenants = new HashMap<String, Transactions>();
    router.getResolvedDataSources().forEach((key, pool) -> tenants.put("" + key, new Tenant(key)));
    return tenants.entrySet();
  }

  private Object currentKey() {
    try {
      return ReflectionUtils.invokeMethod(LOOKUP_KEY, router);
    } catch (RuntimeException noTenant) {
      return null; // A strict router throws while no tenant is selected.
    }
  }

  @SuppressWarnings("unchecked")
  private void select(Object key) {
    select.accept((K) key);
    if (!key.equals(currentKey())) {
      throw new IllegalStateException(
          "the router ignores the selection of "
              + key
              + "; pass the setter of its lookup key to SpringTransactions.tenants");
    }
  }

  private void restore(Object key) {
    if (key != null && !key.equals(currentKey())) {
      select(key);
    }
  }

  private final class Tenant implements Transactions {
    private final Object key;

    Tenant(Object key) {
      this.key = key;
    }

    @Override
    public <T> T run(Envelope call, Work<T> work) throws Exception {
      Object before = currentKey();
      try {
        select(key);
        return transactions.run(
            call,
            () -> key.equals(currentKey()),
            connection -> {
              T result = work.run(connection);
              Object after = currentKey();
              if (after != null && !after.equals(key) && !after.equals(before)) {
                throw new IllegalStateException("a handler " + SpringScope.OTHER_TENANT);
              }
              restore(key); // The handler may have cleared it, but the commit's listeners need it.
              return result;
            });
      } finally {
        clear.run();
        restore(before);
      }
    }

    @Override
    public void flush() {
      transactions.flush();
    }
  }
}
