package trypact.internal;

import java.util.Map;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** Logs warnings that each call could repeat, without flooding the log. */
public final class Warnings {
  private static final Set<String> LOGGED = ConcurrentHashMap.newKeySet();
  private static final Map<String, Long> LAST_MINUTES = new ConcurrentHashMap<>();

  private Warnings() {}

  /** Logs a message once in each process. It is kept in memory, so it must not quote a call. */
  public static void once(String message) {
    if (LOGGED.add(message)) {
      System.getLogger("trypact").log(System.Logger.Level.WARNING, message);
    }
  }

  /** Logs such a message once a minute for each class of its cause. */
  public static void eachMinute(String message, Throwable cause) {
    Long minute = System.currentTimeMillis() / 60_000;
    if (!minute.equals(LAST_MINUTES.put(message + cause.getClass(), minute))) {
      System.getLogger("trypact").log(System.Logger.Level.WARNING, message + ": " + cause);
    }
  }
}
