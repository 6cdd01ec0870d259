package trypact.internal;

import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;

/** Logs the findings of checks that cannot distinguish a mistake from correct code. */
public final class Warnings {
  private static final Set<String> LOGGED = ConcurrentHashMap.newKeySet();

  private Warnings() {}

  /** Logs a message once in each process. It is kept in memory, so it must not quote a call. */
  public static void once(String message) {
    if (LOGGED.add(message)) {
      System.getLogger("trypact").log(System.Logger.Level.WARNING, message);
    }
  }
}
