package trypact.internal;

import java.sql.Timestamp;
import java.time.LocalDate;
import java.time.LocalDateTime;
import java.util.Date;
import java.util.regex.Pattern;

/** The rules for dates and times, of which Jackson 2 and 3 would drop a part without an error. */
final class Times {
  private static final Pattern DAY = Pattern.compile("\\d{4}-\\d\\d-\\d\\d");
  private static final Pattern BELOW_MILLISECONDS = Pattern.compile(":\\d\\d\\.\\d{3}0*[1-9]");

  private Times() {}

  /** Whether the rules apply. An application's own deserializer decides what a text means. */
  static boolean isChecked(Class<?> type, Object deserializer) {
    boolean isTime =
        type == LocalDate.class || type == LocalDateTime.class || Date.class.isAssignableFrom(type);
    return isTime && deserializer.getClass().getName().matches("(com.fasterxml|tools).jackson.*");
  }

  /** Whether the value that Jackson has read lacks the zone, the time or digits of its text. */
  static boolean isAltered(Object value, String text) {
    if (value instanceof Date) {
      return BELOW_MILLISECONDS.matcher(text).find();
    }
    return value instanceof LocalDateTime && text.endsWith("Z")
        || value instanceof LocalDate && text.contains("T");
  }

  /** Returns a day as JDBC has it. Jackson's midnight in UTC is the day before in the Americas. */
  static Object withLocalDay(Object value, String text) {
    boolean isDay = value instanceof java.sql.Date && DAY.matcher(text).matches();
    return isDay ? java.sql.Date.valueOf(text) : value;
  }

  /** Throws for a timestamp that Jackson would cut, because it writes only milliseconds. */
  static Timestamp requireMilliseconds(Timestamp timestamp) {
    if (timestamp.getNanos() % 1_000_000 != 0) {
      throw new IllegalArgumentException(
          "a java.sql.Timestamp would lose its microseconds in JSON; use an Instant, an"
              + " OffsetDateTime or a LocalDateTime, as from getObject(column, type)");
    }
    return timestamp;
  }
}
