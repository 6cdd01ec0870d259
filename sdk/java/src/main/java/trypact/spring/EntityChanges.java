package trypact.spring;

import java.util.Arrays;
import java.util.concurrent.atomic.AtomicBoolean;
import org.hibernate.FlushMode;
import org.hibernate.Session;
import org.hibernate.SessionEventListener;
import org.hibernate.engine.spi.EntityEntry;
import org.hibernate.engine.spi.PersistenceContext;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.engine.spi.Status;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.Type;
import org.springframework.transaction.PlatformTransactionManager;
import trypact.internal.Warnings;

/**
 * Finds changed entities in Hibernate's session, without a query. Under a controller, a readOnly
 * method discards such changes, but the fence's transaction would store them.
 */
@SuppressWarnings("serial")
final class EntityChanges implements Writes, SessionEventListener {
  private final SessionImplementor session;
  private final FlushMode flushMode;
  private boolean hasFlushedChange;
  // Turns the listener off, because a session cannot remove a listener.
  private boolean isListening = true;

  private EntityChanges(Session session) {
    this.session = session.unwrap(SessionImplementor.class);
    this.flushMode = session.getHibernateFlushMode();
  }

  static Writes watch(PlatformTransactionManager manager) {
    Session session = HibernateSessions.current(manager);
    if (session == null) {
      return UNWATCHED;
    }
    session.flush();
    var changes = new EntityChanges(session);
    session.addEventListeners(changes);
    // Otherwise each query of the method could flush a change.
    session.setHibernateFlushMode(FlushMode.MANUAL);
    return changes;
  }

  /** Keeps the changes that an explicit flush is about to hide. */
  @Override
  public void flushStart() {
    if (isListening && !hasFlushedChange) {
      hasFlushedChange = hasChangedEntity();
    }
  }

  @Override
  public boolean haveOccurred() {
    isListening = false;
    if (hasFlushedChange || hasChangedEntity()) {
      return true;
    }
    if (!session.isDirty()) {
      return false;
    }
    // Only a flush tells a changed element of a collection from an element without `equals`.
    session.flush();
    return !session.isDirty();
  }

  @Override
  public void close() {
    isListening = false;
    session.setHibernateFlushMode(flushMode);
  }

  /** Compares each entity, because the session as a whole may always be dirty. */
  private boolean hasChangedEntity() {
    PersistenceContext context = session.getPersistenceContextInternal();
    var hasChangedCollection = new AtomicBoolean();
    context.forEachCollectionEntry(
        (collection, _) -> hasChangedCollection.compareAndSet(false, collection.isDirty()), false);
    return hasChangedCollection.get()
        || Arrays.stream(context.reentrantSafeEntityEntries())
            .anyMatch(entry -> isChanged(entry.getKey(), entry.getValue()));
  }

  private boolean isChanged(Object entity, EntityEntry entry) {
    if (entry.getStatus() == Status.DELETED || !entry.isExistsInDatabase()) {
      return entry.getStatus() != Status.GONE;
    }
    if (entry.getLoadedState() == null || !entry.requiresDirtyCheck(entity)) {
      return false;
    }
    EntityPersister persister = entry.getPersister();
    int[] dirty =
        persister.findDirty(persister.getValues(entity), entry.getLoadedState(), entity, session);
    return dirty != null
        && Arrays.stream(dirty).anyMatch(index -> isComparable(persister, entity, index));
  }

  /**
   * An attribute that differs from a copy of its next reading is always dirty, which is no evidence
   * of a change.
   */
  private boolean isComparable(EntityPersister persister, Object entity, int index) {
    Type type = persister.getPropertyTypes()[index];
    Object copy = type.deepCopy(persister.getValues(entity)[index], session.getFactory());
    if (!type.isDirty(copy, persister.getValues(entity)[index], session)) {
      return true;
    }
    Warnings.once(
        ("%s.%s is always dirty, so the fence commits it even if a readOnly method has changed"
                + " it; implement equals for its class")
            .formatted(persister.getEntityName(), persister.getPropertyNames()[index]));
    return false;
  }
}
