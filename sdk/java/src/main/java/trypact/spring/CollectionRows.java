package trypact.spring;

import static java.util.stream.Collectors.counting;
import static java.util.stream.Collectors.groupingBy;
import static java.util.stream.Collectors.joining;
import static java.util.stream.Collectors.toSet;

import java.lang.reflect.Array;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.Set;
import java.util.UUID;
import java.util.function.Function;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import java.util.stream.Stream;
import org.hibernate.LockMode;
import org.hibernate.collection.spi.PersistentCollection;
import org.hibernate.engine.spi.SessionImplementor;
import org.hibernate.persister.collection.CollectionPersister;
import org.hibernate.persister.entity.EntityPersister;
import org.hibernate.type.BasicType;
import org.hibernate.type.CompositeType;
import org.hibernate.type.EntityType;
import org.hibernate.type.Type;
import trypact.spring.EntityRows.Row;

/** Reads the rows of one collection, and compares them with those that Hibernate has loaded. */
final class CollectionRows {
  /** An expression of HQL, and the function that gets its value from a key or an element. */
  private record Column(String path, BasicType<?> type, UnaryOperator<Object> getter) {}

  /** The columns of a map's key, if any, and those of its element. */
  private record Member(List<Value> key, List<Value> element) {}

  private record Value(BasicType<?> type, Object value) {
    @Override
    public boolean equals(Object other) {
      return other instanceof Value that && AttributeValues.areEqual(type, value, that.value);
    }

    // Hashes only the known classes, because equal values of others may have different hash codes.
    @Override
    public int hashCode() {
      return switch (value) {
        case String _, Integer _, Long _, UUID _ -> value.hashCode();
        case null, default -> 0;
      };
    }
  }

  private final SessionImplementor session;
  private final EntityRows rows;
  private final Row owner;
  private final PersistentCollection<?> collection;
  private final CollectionPersister persister;
  private final List<Column> keyColumns = new ArrayList<>();
  private final List<Column> elementColumns = new ArrayList<>();

  /** Throws IllegalArgumentException for a mapping that HQL cannot read. */
  // The deprecated types are needed, because in Hibernate 7 only they also describe attributes.
  @SuppressWarnings("removal")
  CollectionRows(
      SessionImplementor session,
      EntityRows rows,
      Row owner,
      PersistentCollection<?> collection,
      CollectionPersister persister) {
    this.session = session;
    this.rows = rows;
    this.owner = owner;
    this.collection = collection;
    this.persister = persister;
    if (collection instanceof Map) {
      add(keyColumns, "key(c)", persister.getIndexType(), UnaryOperator.identity());
    }
    add(elementColumns, "c", persister.getElementType(), UnaryOperator.identity());
  }

  /** Whether the database has the members that the collection had at its load. */
  boolean hasLoadedMembers() {
    List<Member> loaded = loadedMembers();
    Set<List<Value>> written = writtenElements(loaded);
    Function<List<Member>, Object> comparable =
        members -> {
          var others = members.stream().filter(member -> !written.contains(member.element));
          return isOrdered() ? others.toList() : counted(others);
        };
    return comparable.apply(loaded).equals(comparable.apply(storedMembers("%s", LockMode.NONE)));
  }

  /** Whether a plain read returns the same members as a locking read. */
  boolean hasCurrentSnapshot() {
    // Hibernate 7 locks only the owner's table if the query selects a plain path.
    String form = "coalesce(%1$s, %1$s)";
    return counted(storedMembers(form, LockMode.NONE).stream())
        .equals(counted(storedMembers(form, LockMode.PESSIMISTIC_READ).stream()));
  }

  /** Whether no two members have the same position, including those that this flush has added. */
  boolean hasDistinctPositions() {
    session.getJdbcCoordinator().executeBatch();
    List<Object[]> positions = select(", index(c)", "", LockMode.NONE);
    return positions.stream().map(row -> row[1]).distinct().count() == positions.size();
  }

  /** Returns the elements of the snapshot, which Hibernate takes at a load and after a write. */
  static Stream<?> loadedElements(PersistentCollection<?> collection) {
    Stream<?> elements =
        switch (collection.getStoredSnapshot()) {
          case null -> Stream.empty();
          case Map<?, ?> map -> map.values().stream();
          case Collection<?> list -> list.stream();
          case Object array ->
              IntStream.range(0, Array.getLength(array)).mapToObj(n -> Array.get(array, n));
        };
    return elements.filter(Objects::nonNull);
  }

  /** Returns the elements as the handler has left them. */
  static List<Object> elements(PersistentCollection<?> collection, CollectionPersister persister) {
    var elements = new ArrayList<>();
    collection
        .entries(persister)
        .forEachRemaining(each -> elements.add(collection.getElement(each)));
    elements.removeIf(Objects::isNull);
    return elements;
  }

  private boolean isOrdered() {
    return persister.hasIndex() && keyColumns.isEmpty();
  }

  private static Map<Member, Long> counted(Stream<Member> members) {
    return members.collect(groupingBy(Function.identity(), counting()));
  }

  private List<Member> loadedMembers() {
    if (!keyColumns.isEmpty() && collection.getStoredSnapshot() instanceof Map<?, ?> map) {
      return map.entrySet().stream().map(each -> member(each.getKey(), each.getValue())).toList();
    }
    return loadedElements(collection).map(element -> member(null, element)).toList();
  }

  /** Returns the elements that the flush may have added or removed by writing their entities. */
  private Set<List<Value>> writtenElements(List<Member> loaded) {
    if (!persister.isOneToMany() && !persister.isInverse()) {
      return Set.of();
    }
    Set<List<Value>> before = loaded.stream().map(Member::element).collect(toSet());
    Set<List<Value>> after =
        elements(collection, persister).stream()
            .filter(element -> persister.isInverse() || isWritten(element))
            .map(element -> values(elementColumns, element))
            .collect(toSet());
    var written = new HashSet<>(after);
    written.removeAll(before);
    if (persister.isInverse()) {
      before.stream().filter(element -> !after.contains(element)).forEach(written::add);
    }
    return written;
  }

  private boolean isWritten(Object entity) {
    var entry = session.getPersistenceContextInternal().getEntry(entity);
    return entry != null && entry.getLockMode() == LockMode.WRITE;
  }

  private Member member(Object key, Object element) {
    return new Member(values(keyColumns, key), values(elementColumns, element));
  }

  private static List<Value> values(List<Column> columns, Object object) {
    return columns.stream().map(each -> new Value(each.type, each.getter.apply(object))).toList();
  }

  private List<Member> storedMembers(String form, LockMode lock) {
    List<Column> columns = Stream.concat(keyColumns.stream(), elementColumns.stream()).toList();
    String paths =
        columns.stream().map(column -> ", " + form.formatted(column.path)).collect(joining());
    var members = new ArrayList<Member>();
    for (Object[] row : select(paths, isOrdered() ? " order by index(c)" : "", lock)) {
      List<Value> values =
          IntStream.range(0, columns.size())
              .mapToObj(n -> new Value(columns.get(n).type, row[n + 1]))
              .toList();
      int keys = keyColumns.size();
      members.add(new Member(values.subList(0, keys), values.subList(keys, values.size())));
    }
    return members;
  }

  private List<Object[]> select(String paths, String order, LockMode lock) {
    String ownerName = persister.getOwnerEntityPersister().getEntityName();
    String attribute = persister.getRole().substring(ownerName.length());
    return rows.select(owner, paths, " join e%s c".formatted(attribute), order, lock);
  }

  /** Adds the columns of a value, which are the parts of an embeddable or the id of an entity. */
  private void add(List<Column> columns, String path, Type type, UnaryOperator<Object> getter) {
    switch (type) {
      case BasicType<?> basic -> columns.add(new Column(path, basic, getter));
      case EntityType reference -> {
        var factory = session.getFactory();
        EntityPersister target =
            factory.getMappingMetamodel().getEntityDescriptor(reference.getAssociatedEntityName());
        String name = target.getIdentifierPropertyName();
        var id = then(getter, factory.getPersistenceUnitUtil()::getIdentifier);
        add(columns, name == null ? path : path + "." + name, target.getIdentifierType(), id);
      }
      case CompositeType embedded when !type.isAnyType() -> {
        String[] names = embedded.getPropertyNames();
        for (int n = 0; n < names.length; n++) {
          int index = n;
          var part = then(getter, value -> embedded.getPropertyValues(value)[index]);
          add(columns, path + "." + names[n], embedded.getSubtypes()[n], part);
        }
      }
      default -> throw new IllegalArgumentException(path + " has the type " + type.getName());
    }
  }

  private static UnaryOperator<Object> then(
      UnaryOperator<Object> first, UnaryOperator<Object> second) {
    return object -> {
      Object value = first.apply(object);
      return value == null ? null : second.apply(value);
    };
  }
}
