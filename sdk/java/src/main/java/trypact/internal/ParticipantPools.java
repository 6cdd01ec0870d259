package trypact.internal;

import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.function.Predicate;
import java.util.function.Supplier;
import java.util.stream.Stream;
import javax.sql.DataSource;

/**
 * The connection pools that the tcc and saga handlers of this process need.
 *
 * <p>A thread must not wait for a branch while it holds one of their connections, because enough
 * concurrent orders would hold all of them, and wait for Tries that get none. Each such wait is
 * rejected, so that the first order shows the bug. That includes the branches of other services,
 * which can call back, or hold their own connections while they wait for this process.
 *
 * <p>Handlers of messages do not count, because no caller waits for them. A handler cannot release
 * its own connection, so it may wait for the branches of other services.
 */
public final class ParticipantPools {
  /** The actions and pools of a participant, which must keep a reference to its entry. */
  public record Entry(Predicate<String> serves, Supplier<Stream<DataSource>> pools) {}

  private static final String PROBLEM =
      "this thread would wait for a branch while %s holds a connection that the handlers of this"
          + " service need, so concurrent orders would block each other; %s";
  private static final String IN_TRANSACTION =
      PROBLEM.formatted(
          "its Spring transaction",
          "remove @Transactional from this method and its callers, and read or write in a"
              + " @Transactional method that returns before the branch, the call or the commit");
  private static final String IN_ENTITY_MANAGER =
      PROBLEM.formatted("its open EntityManager", "set spring.jpa.open-in-view=false");
  private static final String IN_HANDLER =
      PROBLEM.formatted(
          "its handler", "call the code of this service's action directly, or send it a message");

  // Weak, because a participant has no end, and a test run creates many.
  private static final Set<Entry> PARTICIPANTS = Collections.newSetFromMap(new WeakHashMap<>());

  private ParticipantPools() {}

  public static synchronized void add(Entry participant) {
    PARTICIPANTS.add(participant);
  }

  /**
   * Returns the reason and the remedy if this thread must not wait for a branch, or else null.
   *
   * @param actions those whose Tries the thread is about to start
   */
  public static String reasonAgainstWaiting(List<String> actions) {
    return switch (CallerState.CURRENT.holderOf(ParticipantPools::pools)) {
      case NONE -> null;
      case HANDLER -> actions.stream().anyMatch(ParticipantPools::isOwn) ? IN_HANDLER : null;
      case TRANSACTION -> IN_TRANSACTION;
      case ENTITY_MANAGER -> IN_ENTITY_MANAGER;
    };
  }

  private static boolean isOwn(String action) {
    return participants().stream().anyMatch(participant -> participant.serves().test(action));
  }

  private static List<DataSource> pools() {
    return participants().stream()
        .flatMap(participant -> participant.pools().get())
        .distinct()
        .toList();
  }

  private static synchronized List<Entry> participants() {
    return List.copyOf(PARTICIPANTS);
  }
}
