package trypact.spring;

import java.util.Collections;
import java.util.Set;
import java.util.WeakHashMap;
import org.hibernate.engine.spi.SessionFactoryImplementor;
import org.hibernate.event.service.spi.EventListenerRegistry;
import org.hibernate.event.spi.EventType;
import org.hibernate.event.spi.InitializeCollectionEvent;
import org.hibernate.event.spi.InitializeCollectionEventListener;
import org.hibernate.event.spi.MergeContext;
import org.hibernate.event.spi.MergeEvent;
import org.hibernate.event.spi.MergeEventListener;
import org.hibernate.event.spi.PostLoadEvent;
import org.hibernate.event.spi.PostLoadEventListener;
import org.hibernate.event.spi.PreCollectionRecreateEvent;
import org.hibernate.event.spi.PreCollectionRecreateEventListener;
import org.hibernate.event.spi.PreCollectionRemoveEvent;
import org.hibernate.event.spi.PreCollectionRemoveEventListener;
import org.hibernate.event.spi.PreCollectionUpdateEvent;
import org.hibernate.event.spi.PreCollectionUpdateEventListener;
import org.hibernate.event.spi.PreDeleteEvent;
import org.hibernate.event.spi.PreDeleteEventListener;
import org.hibernate.event.spi.PreUpdateEvent;
import org.hibernate.event.spi.PreUpdateEventListener;

/** Passes Hibernate's events to the {@link StaleEntities} of the handler on this thread. */
final class EntityListener
    implements PostLoadEventListener,
        InitializeCollectionEventListener,
        MergeEventListener,
        PreCollectionRecreateEventListener,
        PreCollectionUpdateEventListener,
        PreCollectionRemoveEventListener,
        PreUpdateEventListener,
        PreDeleteEventListener {
  private static final Set<SessionFactoryImplementor> FACTORIES =
      Collections.newSetFromMap(new WeakHashMap<>());

  private EntityListener() {}

  /** Adds a listener to a factory unless it has one. */
  static synchronized void addTo(SessionFactoryImplementor factory) {
    if (FACTORIES.add(factory)) {
      var listener = new EntityListener();
      var registry = factory.getServiceRegistry().getService(EventListenerRegistry.class);
      // The listener precedes the application's callbacks, which may lock an entity after its read.
      registry.prependListeners(EventType.POST_LOAD, listener);
      registry.prependListeners(EventType.MERGE, listener);
      registry.appendListeners(EventType.PRE_UPDATE, listener);
      registry.appendListeners(EventType.PRE_DELETE, listener);
      registry.prependListeners(EventType.INIT_COLLECTION, listener);
      registry.appendListeners(EventType.PRE_COLLECTION_RECREATE, listener);
      registry.appendListeners(EventType.PRE_COLLECTION_UPDATE, listener);
      registry.appendListeners(EventType.PRE_COLLECTION_REMOVE, listener);
    }
  }

  @Override
  public void onPostLoad(PostLoadEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.afterLoad(event.getEntity()));
  }

  @Override
  public void onMerge(MergeEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeMerge(event.getOriginal()));
  }

  @Override
  public void onMerge(MergeEvent event, MergeContext copied) {
    onMerge(event);
  }

  @Override
  public void onInitializeCollection(InitializeCollectionEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeCollectionLoad(event.getCollection()));
  }

  @Override
  public void onPreRecreateCollection(PreCollectionRecreateEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeAdoption(event));
  }

  @Override
  public void onPreUpdateCollection(PreCollectionUpdateEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeCollectionWrite(event));
  }

  @Override
  public void onPreRemoveCollection(PreCollectionRemoveEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeCollectionWrite(event));
  }

  @Override
  public boolean onPreUpdate(PreUpdateEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeWrite(event.getEntity()));
    return false;
  }

  @Override
  public boolean onPreDelete(PreDeleteEvent event) {
    StaleEntities.current().ifPresent(checks -> checks.beforeWrite(event.getEntity()));
    return false;
  }
}
