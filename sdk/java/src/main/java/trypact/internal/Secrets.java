package trypact.internal;

import com.fasterxml.jackson.core.JsonParser;
import com.fasterxml.jackson.core.JsonStreamContext;
import com.fasterxml.jackson.core.JsonToken;
import java.io.IOException;
import java.io.PrintWriter;
import java.io.StringWriter;
import java.util.Arrays;
import java.util.Collections;
import java.util.HashSet;
import java.util.IdentityHashMap;
import java.util.List;
import java.util.Locale;
import java.util.Objects;
import java.util.Set;
import java.util.regex.Pattern;

/** Masks the values of secret fields, such as card numbers, in errors for logs and spans. */
public final class Secrets {
  private static final String MASK = "***";
  private static final List<String> DEFAULT_KEYS =
      List.of("password", "token", "secret", "card", "iban", "cvv");
  // Anything that people type between or around keys: spaces, invisible characters, brackets,
  // quotes, punctuation and undecodable bytes. Splitting a key by mistake leaks nothing, because a
  // name that contains the key contains its parts too.
  private static final Pattern KEY_SEPARATORS =
      Pattern.compile(
          "\\\\[nrt]|[\\p{Z}\\p{Cc}\\p{Cf}\\p{Ps}\\p{Pe}\\p{Pi}\\p{Pf}"
              + ",;:|/+&=<>*\"'`\\\\\\x{3001}\\x{ff0c}\\x{ff1b}\\x{fffd}]");
  private static final List<String> KEYS =
      parseKeys(System.getenv().getOrDefault("TRYPACT_REDACT_KEYS", ""));
  // A shorter secret, such as the month of a card, is not masked, because it occurs in most texts
  // by chance.
  private static final int SECRET_CHARS_MIN = 3;
  // Databases and validators truncate and escape a value, so each piece of this length is masked.
  private static final int PIECE_CHARS = 8;
  // Matches the places where databases, drivers and ORMs quote values. These values are always
  // masked, because they may come from another payload.
  private static final Pattern QUOTED_VALUES =
      Pattern.compile(
          "(?m)(Failing row contains |Key \\([^=\\n]*\\)=|\\[parameters: |\\nparams: |dup key: "
              + "|Duplicate entry |ncorrect \\w+ value: "
              + "|invalid input (?:syntax|value) for [^:\\n]*: )"
              + ".*?( for key .*| for column .*| already exists\\.| is not present in .*|$)");

  private final Set<String> pieces = new HashSet<>();

  /** Collects the values of the secret fields in some JSON documents. */
  public Secrets(List<String> documents) {
    for (String document : documents) {
      try (JsonParser parser = Json.MAPPER.createParser(document)) {
        for (JsonToken token; (token = parser.nextToken()) != null; ) {
          boolean isValue = token.isNumeric() || token == JsonToken.VALUE_STRING;
          if (isValue && isSecret(parser.getParsingContext())) {
            add(parser.getText());
          }
        }
      } catch (IOException undecodable) {
        // The rest of the document needs no mask, because no handler can have decoded it either.
      }
    }
  }

  /** Returns a text without these secrets, and without the values that a database quotes. */
  public String mask(String text) {
    if (KEYS.isEmpty()) {
      return text;
    }
    var masked = new StringBuilder();
    int hiddenUntil = -1;
    for (int start = 0; start < text.length(); start++) {
      boolean follows = start <= hiddenUntil;
      int last = Math.min(start + PIECE_CHARS, text.length());
      for (int end = start + SECRET_CHARS_MIN; end <= last; end++) {
        if (pieces.contains(text.substring(start, end))) {
          hiddenUntil = Math.max(hiddenUntil, end);
        }
      }
      if (start >= hiddenUntil) {
        masked.append(text.charAt(start));
      } else if (!follows) {
        masked.append(MASK);
      }
    }
    return QUOTED_VALUES.matcher(masked).replaceAll("$1" + MASK + "$2");
  }

  /**
   * Returns an error itself if it shows no secret. Otherwise it returns a copy with the same stack,
   * and with masked messages in all its causes.
   */
  public Throwable masked(Throwable error) {
    return masked(error, Collections.newSetFromMap(new IdentityHashMap<>()));
  }

  private Throwable masked(Throwable error, Set<Throwable> seen) {
    var printed = new StringWriter();
    error.printStackTrace(new PrintWriter(printed));
    if (mask(printed.toString()).equals(printed.toString())) {
      return error;
    }
    seen.add(error);
    Throwable cause = error.getCause();
    Throwable copy =
        create(
            error.getClass(),
            mask(Objects.requireNonNullElse(error.getMessage(), "")),
            cause == null || seen.contains(cause) ? null : masked(cause, seen));
    copy.setStackTrace(error.getStackTrace());
    Arrays.stream(error.getSuppressed())
        .filter(each -> !seen.contains(each))
        .forEach(each -> copy.addSuppressed(masked(each, seen)));
    return copy;
  }

  /**
   * Creates an error of a class. If the class has no constructor for that, it uses the nearest
   * superclass, and begins the message with the name of the class.
   */
  private static Throwable create(Class<?> wanted, String message, Throwable cause) {
    for (Class<?> type = wanted; ; type = type.getSuperclass()) {
      String text = type == wanted ? message : wanted.getName() + ": " + message;
      try {
        return (Throwable)
            type.getConstructor(String.class, Throwable.class).newInstance(text, cause);
      } catch (ReflectiveOperationException lacksConstructor) {
        try {
          return ((Throwable) type.getConstructor(String.class).newInstance(text)).initCause(cause);
        } catch (ReflectiveOperationException | IllegalStateException lacksBoth) {
          // The loop tries the superclass next, and ends at Throwable, which has both constructors.
        }
      }
    }
  }

  private void add(String secret) {
    int width = Math.min(secret.length(), PIECE_CHARS);
    for (int start = 0; start + width <= secret.length(); start++) {
      pieces.add(secret.substring(start, start + width));
    }
  }

  private static boolean isSecret(JsonStreamContext context) {
    if (context.inRoot()) {
      return false;
    }
    String name = context.inObject() ? context.getCurrentName().toLowerCase(Locale.ROOT) : "";
    return KEYS.stream().anyMatch(name::contains) || isSecret(context.getParent());
  }

  /** Returns the lower-case texts, one of which the name of a secret field contains. */
  static List<String> parseKeys(String setting) {
    List<String> keys =
        KEY_SEPARATORS
            .splitAsStream(setting.toLowerCase(Locale.ROOT))
            .filter(key -> !key.isEmpty())
            .toList();
    if (keys.isEmpty()) {
      return DEFAULT_KEYS;
    }
    return keys.equals(List.of("off")) ? List.of() : keys;
  }
}
