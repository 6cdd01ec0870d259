package trypact.internal.jdbc;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/**
 * On a connection that lacks some characters, such as MySQL's utf8 or latin1, results and reasons
 * are stored in ASCII with the escapes of JSON.
 */
final class CharacterSets {
  // These queries select whether every character passes through the connection and the database.
  private static final String UNICODE_ON_MYSQL =
      "SELECT @@character_set_client = 'utf8mb4' AND @@character_set_connection = 'utf8mb4'"
          + " AND COALESCE(@@character_set_results, '') IN ('utf8mb4', 'binary', '')";
  // The driver always connects with UTF8.
  private static final String UNICODE_ON_POSTGRESQL = "SELECT getdatabaseencoding() = 'UTF8'";

  private static final String REFUSAL = "{\"refused\"";
  private static final String ESCAPE = "\\u";
  // An escape in a stored reason, whose backslash JSON has doubled.
  private static final String DOUBLED = "\\" + ESCAPE;
  private static final Pattern STORED_ESCAPE =
      Pattern.compile(
          "%1$sd[89ab][0-9a-f]{2}%1$sd[c-f][0-9a-f]{2}|%1$s(?!d[89a-f])[0-9a-f]{4}|\\\\."
              .formatted(Pattern.quote(DOUBLED)));

  private CharacterSets() {}

  /** Returns what a routine receives: texts that the connection and the database can store. */
  static String[] arguments(Connection connection, String routine, String[] values)
      throws SQLException {
    boolean isFinish = routine.equals("finish_run");
    String[] sent = new String[values.length];
    for (int i = 0; i < values.length; i++) {
      if (values[i] == null) {
        continue;
      }
      // Only a reason can have a NUL, which PostgreSQL rejects.
      String text = values[i].replace('\0', '?');
      boolean fits = text.chars().allMatch(unit -> unit < 0x80) || isUnicode(connection);
      // These routines decode a reason or a result, which must stay escaped.
      boolean isDecoded = routine.equals("end_all") || (isFinish && text.startsWith(REFUSAL));
      sent[i] = fits ? text : escaped(text, isDecoded ? DOUBLED : ESCAPE);
    }
    return sent;
  }

  /** Returns an answer with the characters that {@link #arguments} has escaped in its reason. */
  static String withReason(Connection connection, String routine, String answer)
      throws SQLException {
    boolean isRefusal =
        answer != null && !routine.equals("try_result") && answer.startsWith(REFUSAL);
    if (!isRefusal || !answer.contains(DOUBLED) || isUnicode(connection)) {
      return answer;
    }
    return STORED_ESCAPE
        .matcher(answer)
        .replaceAll(found -> Matcher.quoteReplacement(found.group().replace(DOUBLED, ESCAPE)));
  }

  private static String escaped(String text, String prefix) {
    var ascii = new StringBuilder();
    for (char unit : text.toCharArray()) {
      ascii.append(unit < 0x80 ? String.valueOf(unit) : prefix + "%04x".formatted((int) unit));
    }
    return ascii.toString();
  }

  private static boolean isUnicode(Connection connection) throws SQLException {
    String query = Routines.isPostgres(connection) ? UNICODE_ON_POSTGRESQL : UNICODE_ON_MYSQL;
    try (var statement = connection.createStatement();
        var rows = statement.executeQuery(query)) {
      return rows.next() && rows.getBoolean(1);
    }
  }
}
