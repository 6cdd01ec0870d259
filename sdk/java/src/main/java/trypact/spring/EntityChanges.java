package trypact.spring;

import org.hibernate.FlushMode;
import org.hibernate.Session;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.internal.Warnings;

/**
 * Finds changed entities in Hibernate's session, without a query. Under a controller, a readOnly
 * method discards such changes, but the fence's transaction would store them.
 */
final class EntityChanges implements Writes {
  private final Session session;
  private final FlushMode flushMode;

  private EntityChanges(Session session) {
    this.session = session;
    this.flushMode = session.getHibernateFlushMode();
    session.flush();
    // Otherwise a query of the method would flush a change, and so hide it.
    session.setHibernateFlushMode(FlushMode.MANUAL);
  }

  static Writes watch(PlatformTransactionManager manager) {
    Session session = HibernateSessions.current(manager);
    return session == null ? UNWATCHED : new EntityChanges(session);
  }

  @Override
  public boolean haveOccurred() {
    if (!session.isDirty()) {
      return false;
    }
    // An entity whose attribute lacks `equals` is always dirty, which is no evidence of a change.
    session.flush();
    if (!session.isDirty()) {
      return true;
    }
    Warnings.once(
        "an entity is dirty even after a flush, so the changes of a readOnly method cannot be"
            + " detected, and the fence commits them; implement equals for the class of each"
            + " converted attribute");
    return false;
  }

  @Override
  public void close() {
    session.setHibernateFlushMode(flushMode);
  }
}
