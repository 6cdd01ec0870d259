package trypact.spring;

import java.util.List;
import java.util.Locale;
import java.util.Set;
import org.springframework.core.env.ConfigurableEnvironment;
import org.springframework.core.env.EnumerablePropertySource;
import org.springframework.core.env.PropertySource;
import trypact.internal.Warnings;

/**
 * Finds misspelt names of properties, which Spring Boot would ignore.
 *
 * <p>Each name below {@code trypact.} must be known. The prefix of the environment variables is
 * shared with the command line and the coordinator, so a variable that resembles a property causes
 * only a warning.
 */
final class PropertyNames {
  private static final String PREFIX = "trypact";
  // A variable of the coordinator that resembles TRYPACT_PARTICIPANT_PORT.
  private static final Set<String> SIMILAR_VARIABLES = Set.of("TRYPACT_PARTICIPANT_CERT");
  // An element of the only property that is a list, as from YAML.
  private static final String LIST_ELEMENT = "trypact\\.services\\[\\d+]|TRYPACT_SERVICES_\\d+_?";
  // A name with fewer letters is misspelt with one wrong letter, and any other with up to two.
  private static final int LONG_NAME_LETTERS = 15;

  private PropertyNames() {}

  static void check(ConfigurableEnvironment environment, List<String> known) {
    for (PropertySource<?> source : environment.getPropertySources()) {
      if (source instanceof EnumerablePropertySource<?> listed) {
        for (String name : listed.getPropertyNames()) {
          if (name.matches(LIST_ELEMENT)) {
            continue;
          }
          if (name.startsWith("TRYPACT_")) {
            checkVariable(name, known);
          } else if (name.toLowerCase(Locale.ROOT).startsWith(PREFIX + ".")) {
            checkProperty(name, known);
          }
        }
      }
    }
  }

  static String variableOf(String property) {
    return property.toUpperCase(Locale.ROOT).replaceAll("[.-]", "_");
  }

  private static void checkProperty(String name, List<String> known) {
    if (known.stream().noneMatch(property -> relaxed(property).equals(relaxed(name)))) {
      throw new IllegalStateException(
          "the property %s is unknown; use one of %s".formatted(name, String.join(", ", known)));
    }
  }

  private static void checkVariable(String name, List<String> known) {
    if (SIMILAR_VARIABLES.contains(name)) {
      return;
    }
    for (String property : known) {
      // Spring Boot reads both spellings of a dash.
      if (name.equals(variableOf(property)) || name.equals(variableOf(relaxed(property)))) {
        return;
      }
    }
    for (String property : known) {
      String letters = lettersOf(property);
      int errorsMax = letters.length() < LONG_NAME_LETTERS ? 1 : 2;
      if (distance(lettersOf(name), letters) <= errorsMax) {
        Warnings.once(
            "the variable %s is ignored; if it is misspelt, rename it to %s"
                .formatted(name, variableOf(property)));
        return;
      }
    }
  }

  /**
   * Returns the form in which Spring Boot compares names, so that {@code tokenFile} is {@code
   * token-file}.
   */
  private static String relaxed(String name) {
    return name.toLowerCase(Locale.ROOT).replaceAll("[-_]", "");
  }

  private static String lettersOf(String name) {
    return relaxed(name).replace(".", "");
  }

  /** Counts the insertions, deletions, replacements and swaps between two words. */
  private static int distance(String first, String second) {
    int[][] edits = new int[first.length() + 1][second.length() + 1];
    for (int row = 0; row <= first.length(); row++) {
      for (int column = 0; column <= second.length(); column++) {
        if (row == 0 || column == 0) {
          edits[row][column] = row + column;
          continue;
        }
        int replacement = first.charAt(row - 1) == second.charAt(column - 1) ? 0 : 1;
        int best = Math.min(edits[row - 1][column], edits[row][column - 1]) + 1;
        best = Math.min(best, edits[row - 1][column - 1] + replacement);
        boolean isSwap =
            row > 1
                && column > 1
                && first.charAt(row - 1) == second.charAt(column - 2)
                && first.charAt(row - 2) == second.charAt(column - 1);
        edits[row][column] = isSwap ? Math.min(best, edits[row - 2][column - 2] + 1) : best;
      }
    }
    return edits[first.length()][second.length()];
  }
}
