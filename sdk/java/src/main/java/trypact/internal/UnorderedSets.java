package trypact.internal;

import com.fasterxml.jackson.core.JsonToken;
import com.fasterxml.jackson.databind.ObjectWriter;
import com.fasterxml.jackson.databind.SerializationFeature;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.util.ArrayList;
import java.util.Collection;
import java.util.Comparator;
import java.util.HashSet;
import java.util.List;
import java.util.Set;
import java.util.stream.Collectors;

/**
 * The order in which a set without an order of its own is written. It iterates differently in each
 * process, but a duplicate request must be equal to the first one.
 */
final class UnorderedSets {
  // The classes of the sets that are sorted. Any other set may have an order of its own, even a
  // subclass of HashSet or a view.
  private static final List<Class<?>> CLASSES =
      List.of(HashSet.class, Set.of().getClass(), Set.of(1).getClass());
  // The fields of an element have no fixed order either, for example in a Map.of.
  private static final ObjectWriter SORTED_FIELDS =
      Json.MAPPER.writer(SerializationFeature.ORDER_MAP_ENTRIES_BY_KEYS);

  private record Element(String json, String key) {}

  private UnorderedSets() {}

  /** Returns whether a value of a declared type can be such a set. */
  static boolean fit(Class<?> declared) {
    return CLASSES.stream().anyMatch(declared::isAssignableFrom);
  }

  static boolean needsSorting(Collection<?> collection) {
    return CLASSES.contains(collection.getClass()) && collection.size() > 1;
  }

  /** Sorts the elements of a JSON array, and keeps the text of each. */
  static String sorted(String array) {
    var elements = new ArrayList<Element>();
    try (var parser = Json.MAPPER.createParser(array)) {
      parser.nextToken();
      while (parser.nextToken() != JsonToken.END_ARRAY) {
        int start = (int) parser.currentTokenLocation().getCharOffset();
        String key = null;
        if (parser.currentToken().isStructStart()) {
          key = SORTED_FIELDS.writeValueAsString(parser.readValueAs(Object.class));
        } else {
          parser.finishToken();
        }
        String json = array.substring(start, (int) parser.currentLocation().getCharOffset());
        elements.add(new Element(json, key == null ? json : key));
      }
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
    elements.sort(Comparator.comparing(Element::key));
    return elements.stream().map(Element::json).collect(Collectors.joining(",", "[", "]"));
  }
}
