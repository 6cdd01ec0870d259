package trypact.internal.jdbc;

import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLDataException;
import java.sql.SQLException;
import java.sql.Savepoint;
import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.regex.Pattern;
import trypact.internal.Payloads;

/** Calls the fence's routines, and keeps business code inside of their local transaction. */
public final class Routines {
  // The oldest version of the routines with which all features of this library work.
  public static final String VERSION = "8";
  // Vitess rejects a prepared or sharded CALL and a routine's result, and installs no routine.
  private static final Pattern VITESS_REJECTION =
      Pattern.compile(
          "CALL is not supported for sharded|Multi-Resultset not supported|vttablet: .*errno 1305"
              + "|unrecognized prepare statement: CALL");

  @SuppressWarnings("serial")
  public static final class Outdated extends SQLException {
    Outdated(String problem, SQLException cause) {
      super("the routines " + problem, cause);
    }
  }

  private Routines() {}

  public static boolean isPostgres(Connection connection) throws SQLException {
    return connection.getMetaData().getDatabaseProductName().equals("PostgreSQL");
  }

  public static String call(Connection connection, String name, String... values)
      throws SQLException {
    String marks = String.join(", ", Collections.nCopies(values.length, "?"));
    String sql =
        (isPostgres(connection) ? "SELECT" : "CALL") + " trypact_" + name + "(" + marks + ")";
    String[] arguments = CharacterSets.arguments(connection, name, values);
    String answer;
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      for (int i = 0; i < values.length; i++) {
        statement.setString(i + 1, arguments[i]);
      }
      try (ResultSet rows = statement.executeQuery()) {
        rows.next();
        answer = rows.getString(1);
      }
    } catch (SQLException error) {
      throw withRemedy(error);
    }
    return CharacterSets.withReason(connection, name, answer);
  }

  static SQLException withRemedy(SQLException error) {
    if (VITESS_REJECTION.matcher(String.valueOf(error.getMessage())).find()) {
      return new Outdated(
          "cannot run on Vitess; use the Python SDK, or a database without Vitess", error);
    }
    return Failures.isMissing(error)
        ? new Outdated("are missing or outdated; see `trypact fence sql`", error)
        : error;
  }

  /** Writes an event whose payload is JSON. */
  public static void publish(Connection connection, String topic, String key, String payload)
      throws SQLException {
    // A NUL or half of a surrogate pair would arrive as a question mark, and so be accepted.
    if (key != null && (key.indexOf('\0') >= 0 || Payloads.SURROGATE.matcher(key).find())) {
      throw new SQLDataException("trypact: the key must contain only printable characters");
    }
    call(connection, "publish", topic, key, payload);
  }

  /** Calls {@code trypact_end_all}, and returns the answer for each outcome. */
  public static List<String> endAll(Connection connection, String outcomes) throws SQLException {
    String[] records = call(connection, "end_all", outcomes).split("\u001e");
    var answers = new ArrayList<String>();
    for (int i = 1; i < records.length; i++) {
      answers.add(CharacterSets.withReason(connection, "end_all", records[i]));
    }
    return answers;
  }

  /**
   * Sets the savepoint for {@link #requireUnbroken}. Druid's filter {@code wall} forbids that in
   * SQL.
   */
  public static Savepoint mark(Connection connection) throws SQLException {
    return connection.setSavepoint("trypact_handler");
  }

  /**
   * Throws if the transaction has ended since {@link #mark}, because that removes the savepoint.
   */
  public static void requireUnbroken(Connection connection, Savepoint mark) throws SQLException {
    if (isPostgres(connection)) {
      connection.releaseSavepoint(mark);
      return;
    }
    // In older releases of Connector/J, such as 8.0.28, releaseSavepoint does nothing.
    try (var statement = connection.createStatement()) {
      statement.execute("CALL _trypact_end_handler()");
    }
  }

  /** Undoes the limit that {@code trypact_enter} sets on MySQL, where it outlasts a rollback. */
  public static void restoreLockWait(Connection connection, Throwable failure) {
    try (var statement = connection.createStatement()) {
      if (!isPostgres(connection)) {
        statement.execute(
            "SET innodb_lock_wait_timeout = CAST(COALESCE(@trypact_lock_wait,"
                + " @@innodb_lock_wait_timeout) AS UNSIGNED), @trypact_lock_wait = NULL");
      }
    } catch (SQLException lost) {
      failure.addSuppressed(lost);
    }
  }
}
