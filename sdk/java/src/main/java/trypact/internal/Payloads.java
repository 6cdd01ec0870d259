package trypact.internal;

import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import java.io.IOException;
import java.lang.reflect.Field;
import java.math.BigDecimal;
import java.util.List;
import java.util.Set;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import java.util.stream.Stream;

/** Converts payloads and results with a Jackson 2 or 3 mapper, and has their common rules. */
public interface Payloads {
  // The exponent of the smallest double.
  int EXPONENT_MAX = 324;
  // It matches only half of a pair, because a whole pair is one code point.
  Pattern SURROGATE = Pattern.compile("\\p{Cs}");

  /** A value does not fit its type. The message has its path, such as "$.lines[0].cents". */
  @SuppressWarnings("serial")
  final class Mismatch extends IOException {
    Mismatch(Stream<String> steps, Exception cause) {
      super(steps.reduce("$", String::concat) + " is missing or does not fit", cause);
    }

    Mismatch(String message) {
      super(message);
    }

    static String step(int index, String name) {
      return index < 0 ? "." + name : "[" + index + "]";
    }
  }

  /** Throws IllegalArgumentException unless the argument is an ObjectMapper of Jackson 2 or 3. */
  static Payloads of(Object mapper) {
    if (mapper instanceof Supplier<?> later) {
      return new DeferredPayloads(later);
    }
    if (mapper instanceof ObjectMapper second) {
      return new Json(second);
    }
    for (Class<?> type = mapper.getClass(); type != null; type = type.getSuperclass()) {
      // By its name, because the application may lack Jackson 3.
      if (type.getName().equals("tools.jackson.databind.ObjectMapper")) {
        return new Json3(mapper);
      }
    }
    throw new IllegalArgumentException(
        "the mapper must be a Jackson ObjectMapper, got " + mapper.getClass().getName());
  }

  /**
   * Decodes the payload in the body of a call.
   *
   * @param isStrict whether an unknown field is a {@link Mismatch}, even if the mapper or an
   *     annotation ignores such fields
   */
  <P> P payload(String body, Class<P> type, boolean isStrict) throws IOException;

  /** Decodes a result by the same rules, because another service or release has written it. */
  default <R> R read(String result, Class<R> type) throws IOException {
    return payload("{\"payload\":" + result + "}", type, false);
  }

  /**
   * Decodes a result that a client has received. Throws {@link IllegalArgumentException} otherwise.
   */
  default <R> R result(JsonNode result, Class<R> type) {
    try {
      return read(String.valueOf(result), type);
    } catch (IOException error) {
      throw new IllegalArgumentException("invalid result: " + error.getMessage(), error);
    }
  }

  /** Encodes a payload or a result. */
  String write(Object value) throws IOException;

  /** Escapes each half of a surrogate pair, which a driver would send as a question mark. */
  static String withEscapedSurrogates(String json) {
    return SURROGATE
        .matcher(json)
        .replaceAll(half -> "\\\\u" + Integer.toHexString(half.group().charAt(0)));
  }

  /**
   * Warns if the JSON lacks a property, but has its name in another naming strategy. That is no
   * error, because the sender may mean another field.
   *
   * @param unknown the names in the JSON that belong to no property
   */
  static void warnOfOtherSpelling(Class<?> bean, String absent, Set<String> unknown) {
    if (unknown.stream()
        .map(Payloads::withoutSeparators)
        .anyMatch(withoutSeparators(absent)::equalsIgnoreCase)) {
      Warnings.once(
          "the JSON for %s lacks %s, but has that name in another spelling, which is ignored;"
                  .formatted(bean.getName(), absent)
              + " give the mappers of both services the same naming strategy; to reject such JSON,"
              + " declare the record's component as @JsonProperty(required = true)");
    }
  }

  private static String withoutSeparators(String name) {
    return name.replace("_", "").replace("-", "");
  }

  static boolean isPrimitiveNumber(Class<?> type) {
    return List.of(byte.class, short.class, int.class, long.class, float.class, double.class)
        .contains(type);
  }

  /**
   * Whether an initializer has given a value to a number that the JSON lacks. An initializer of 0
   * cannot be told from none.
   *
   * @param member is the name of the property's field or setter
   */
  static boolean hasDefault(Object bean, String member) {
    for (Class<?> type = bean.getClass(); type != null; type = type.getSuperclass()) {
      for (Field field : type.getDeclaredFields()) {
        String name = field.getName();
        if (member.equals(name) || member.equalsIgnoreCase("set" + name)) {
          try {
            field.setAccessible(true);
            return field.get(bean) instanceof Number number && number.doubleValue() != 0;
          } catch (IllegalAccessException | RuntimeException closed) {
            return false;
          }
        }
      }
    }
    return false;
  }

  static boolean isNumber(Class<?> type) {
    return isPrimitiveNumber(type) || Number.class.isAssignableFrom(type);
  }

  /**
   * Rejects NaN, infinity, a decimal such as 1e999999999, whose sum fills the heap, and the null
   * that Jackson reads from an empty string.
   */
  static boolean isFinite(Object value) {
    return value instanceof Number number
        && !(number instanceof BigDecimal decimal
            && Math.abs(decimal.precision() - 1L - decimal.scale()) > EXPONENT_MAX)
        && Double.isFinite(number.doubleValue());
  }
}
