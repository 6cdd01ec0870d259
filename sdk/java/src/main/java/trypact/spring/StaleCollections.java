package trypact.spring;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.Collections;
import java.util.HashSet;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.function.Predicate;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.EntityEntry;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.persister.collection.CollectionPersister;
import org.hibernate.type.ComponentType;
import org.hibernate.type.Type;
import trypact.internal.jdbc.Failures;
import trypact.spring.EntityRows.Row;

/**
 * Decides whether a collection has changed between its load and the lock of its owner's row.
 *
 * <p>Hibernate writes a collection without an update of its owner, and rewrites a list as a whole.
 * The owner's row stands for the collection nevertheless: {@link StaleEntities} locks it before the
 * write, and this class compares the members. Members that were read under that lock need no
 * comparison, except that MySQL may have read them from an older snapshot.
 */
final class StaleCollections {
  /** An entity that this run has loaded, and the state of its collections by their roles. */
  static final class Owner {
    final Row row;
    // The number of the transactional method that has loaded it.
    final int method;
    // Whether its row was locked before that load.
    private final boolean isLockedAhead;
    private final Set<String> readUnderLock = new HashSet<>();
    private final Set<String> currentSnapshots = new HashSet<>();

    private Owner(Row row, int method, boolean isLockedAhead) {
      this.row = row;
      this.method = method;
      this.isLockedAhead = isLockedAhead;
    }
  }

  private record Postponed(Owner owner, PersistentCollection<?> collection, String role) {}

  private final SessionImplementor session;
  private final EntityRows rows;
  // The roles of the collections that no query can compare. All runs of a call share this set.
  private final Set<String> unsupported;
  private final Map<EntityEntry, Owner> owners = new WeakHashMap<>();
  private final List<Postponed> postponed = new ArrayList<>();

  StaleCollections(SessionImplementor session, EntityRows rows, Set<String> unsupported) {
    this.session = session;
    this.rows = rows;
    this.unsupported = unsupported;
  }

  void afterLoad(EntityEntry entry, int method, boolean isLockedAhead) {
    if (entry.getPersister().hasCollections()) {
      owners.put(entry, new Owner(Row.of(entry), method, isLockedAhead));
    }
  }

  /** Returns the owner for an entity, or null if its collections need no comparison. */
  Owner ownerOf(EntityEntry entry) {
    return owners.get(entry);
  }

  void noteReadUnderLock(Owner owner, PersistentCollection<?> collection) {
    owner.readUnderLock.add(collection.getRole());
  }

  /** Compares the collections of an entity that has just been loaded and locked. */
  void compareAtLoad(EntityEntry entry) {
    Owner owner = owners.get(entry);
    for (var collection : owner == null ? List.<PersistentCollection<?>>of() : of(entry)) {
      if (!collection.wasInitialized()
          || test(owner, collection, collection.getRole(), CollectionRows::hasLoadedMembers)) {
        noteReadUnderLock(owner, collection);
      }
    }
  }

  /** Returns whether the write of a collection loses no change. Its owner must be locked. */
  boolean isCurrent(Owner owner, PersistentCollection<?> collection) {
    String role = collection.getRole();
    boolean isLoaded = collection.wasInitialized();
    if (!isLoaded && !collection.isDirty()) {
      return true; // The handler replaces or deletes members that it has not read.
    }
    if (!owner.isLockedAhead && !owner.readUnderLock.contains(role)) {
      // Hibernate appends to an inverse list without loading it, after a query for its size.
      Predicate<CollectionRows> comparison =
          isLoaded ? CollectionRows::hasLoadedMembers : CollectionRows::hasDistinctPositions;
      if (unsupported.contains(role) || !test(owner, collection, role, comparison)) {
        return false;
      }
      owner.readUnderLock.add(role);
    }
    if (rows.isPostgres() || owner.currentSnapshots.contains(role)) {
      return true;
    }
    if (isLoaded && CollectionRows.loadedElements(collection).findAny().isEmpty()) {
      // The locking read would lock a gap that other empty collections share, and their inserts
      // would deadlock. Inserts overwrite nothing, so the read can follow them.
      postponed.add(new Postponed(owner, collection, role));
      return true;
    }
    owner.currentSnapshots.add(role);
    return test(owner, collection, role, CollectionRows::hasCurrentSnapshot);
  }

  /** Returns the owners of those postponed collections whose snapshots are old. */
  List<Owner> comparePostponed() {
    List<Postponed> due = List.copyOf(postponed);
    postponed.clear();
    return due.stream()
        .filter(each ->
            !test(each.owner, each.collection, each.role, CollectionRows::hasCurrentSnapshot))
        .map(Postponed::owner)
        .toList();
  }

  /** Whether a write depends on no earlier read, and changes no rows besides those of entities. */
  boolean isLeftToEntities(PersistentCollection<?> collection) {
    CollectionPersister persister = persisterOf(collection.getRole());
    return !collection.wasInitialized() && persister.isInverse() && !persister.hasIndex();
  }

  /** Returns the added entities whose own rows the write of a collection changes. */
  List<Object> adoptedEntities(PersistentCollection<?> collection) {
    var entry = session.getPersistenceContextInternal().getCollectionEntry(collection);
    CollectionPersister persister = entry == null ? null : entry.getCurrentPersister();
    if (persister == null
        || !persister.isOneToMany()
        || persister.isInverse()
        || !collection.wasInitialized()) {
      return List.of();
    }
    Set<Object> loaded = Collections.newSetFromMap(new IdentityHashMap<>());
    CollectionRows.loadedElements(collection).forEach(loaded::add);
    List<Object> elements = CollectionRows.elements(collection, persister);
    elements.removeIf(loaded::contains);
    return elements;
  }

  /** Returns the collections that an entity had at its load, including those of embeddables. */
  static List<PersistentCollection<?>> of(EntityEntry entry) {
    var found = new ArrayList<PersistentCollection<?>>();
    collect(found, entry.getPersister().getPropertyTypes(), entry.getLoadedState());
    return found;
  }

  private static void collect(List<PersistentCollection<?>> found, Type[] types, Object[] values) {
    for (int n = 0; values != null && n < values.length; n++) {
      if (values[n] instanceof PersistentCollection<?> collection && collection.getRole() != null) {
        found.add(collection);
      } else if (types[n] instanceof ComponentType embedded
          && embedded.getReturnedClass().isInstance(values[n])) {
        collect(found, embedded.getSubtypes(), embedded.getPropertyValues(values[n]));
      }
    }
  }

  private CollectionPersister persisterOf(String role) {
    return session.getFactory().getMappingMetamodel().getCollectionDescriptor(role);
  }

  /** Runs a comparison. If it can never succeed, later runs rely on the owner's lock alone. */
  private boolean test(
      Owner owner,
      PersistentCollection<?> collection,
      String role,
      Predicate<CollectionRows> test) {
    try {
      return unsupported.contains(role)
          || test.test(new CollectionRows(session, rows, owner.row, collection, persisterOf(role)));
    } catch (RuntimeException error) {
      if (EntityRows.isUnsupported(error) || isRejectedQuery(error)) {
        unsupported.add(role);
      }
      throw error;
    }
  }

  private static boolean isRejectedQuery(RuntimeException error) {
    return Failures.causes(error)
        .anyMatch(cause ->
            cause instanceof SQLException sql
                && String.valueOf(sql.getSQLState()).startsWith("42"));
  }
}
