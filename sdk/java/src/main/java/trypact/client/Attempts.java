package trypact.client;

import java.util.ArrayList;
import java.util.List;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import trypact.Decision;
import trypact.State;
import trypact.internal.Json;

/** Reads the attempts of an idempotency key in order: {@code key}, {@code key~2} and so on. */
final class Attempts {
  private static final int XID_BYTES_MAX = 128;
  private static final Pattern NUMBERED = Pattern.compile("(.+)~([2-9]|[1-9]\\d{1,6})");

  private final Client client;
  private final CoordinatorHttp coordinator;

  Attempts(Client client, CoordinatorHttp coordinator) {
    this.client = client;
    this.coordinator = coordinator;
  }

  /** Returns the first attempt that is not cancelled, as soon as it may start. */
  String current(String key) {
    if (key.isEmpty()) {
      throw Keys.invalid("the idempotency key must not be empty");
    }
    Keys.rejectAttempt(key);
    List<String> unsettled = new ArrayList<>();
    for (String xid = key; ; xid = next(xid)) {
      Outcome found = find(xid);
      if (found == null) {
        unsettled.forEach(this::awaitCancels);
        return xid;
      }
      if (found.decision() != Decision.CANCEL) {
        return xid;
      }
      if (found.state() != State.CANCELLED) {
        unsettled.add(xid);
      }
    }
  }

  /** Throws if the order of a cancelled xid continues in a later attempt. */
  void rejectLaterAttempt(String xid) {
    for (String later = next(xid); later.length() <= XID_BYTES_MAX; later = next(later)) {
      Outcome found = findAfterRollback(xid, later);
      if (found == null) {
        return;
      }
      String detail = "transaction " + xid + " is cancelled, but its later attempt " + later;
      if (found.decision() == Decision.CONFIRM) {
        throw new RequestRefused(later, "ALREADY_CONFIRMED", detail + " is confirmed");
      }
      if (found.decision() != Decision.CANCEL) {
        throw new RequestRefused(
            later, "NOT_DECIDED", detail + " is undecided; cancel that attempt instead");
      }
    }
  }

  /**
   * Finds a later attempt. If no coordinator answers, it throws OutcomeUnknown and not
   * RequestRefused, because the rollback before this request has had its effect.
   */
  private Outcome findAfterRollback(String xid, String later) {
    try {
      return find(later);
    } catch (RequestRefused error) {
      boolean isUnsent = error.code().equals("COORDINATOR_UNAVAILABLE");
      throw isUnsent ? new OutcomeUnknown(xid, coordinator.url(), error) : error;
    }
  }

  /** Returns the xid of the attempt that follows an xid. */
  private static String next(String xid) {
    Matcher numbered = NUMBERED.matcher(xid);
    return numbered.matches()
        ? numbered.group(1) + "~" + (Integer.parseInt(numbered.group(2)) + 1)
        : xid + "~2";
  }

  /** Returns the current state of a transaction, or null if it was not started. */
  private Outcome find(String xid) {
    try {
      return client.get(xid);
    } catch (TrypactException error) {
      if (error.code().equals("UNKNOWN_TRANSACTION")) {
        return null;
      }
      throw error;
    }
  }

  /** Returns an xid as the last argument of a command in a POSIX shell. */
  static String asArgument(String xid) {
    String quoted = xid.matches("[\\w@%+=:,./-]+") ? xid : "'" + xid.replace("'", "'\"'\"'") + "'";
    return xid.startsWith("-") ? "-- " + quoted : quoted;
  }

  /** Waits until a cancelled transaction has settled. Its rollback has no other effect. */
  private void awaitCancels(String xid) {
    try {
      var body = Json.MAPPER.createObjectNode();
      coordinator.sendWithRetries("POST", xid, "/rollback?until=settled", body, "xid");
    } catch (OutcomeUnknown unknown) {
      String detail =
          "the previous attempt %1$s is still being cancelled, so no new attempt was started"
              + " (%2$s); retry later, or see `trypact tx explain %3$s`";
      Throwable cause = unknown.getCause();
      String why = Objects.toString(cause.getMessage(), cause.toString());
      var error =
          new RequestRefused(
              xid, "PARTICIPANT_UNAVAILABLE", detail.formatted(xid, why, asArgument(xid)));
      error.initCause(cause);
      throw error;
    }
  }
}
