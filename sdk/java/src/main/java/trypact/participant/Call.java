package trypact.participant;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Instant;
import java.util.Map;
import java.util.Objects;
import trypact.Cause;
import trypact.Decision;
import trypact.Kind;
import trypact.Operation;
import trypact.client.Step;
import trypact.client.Transaction;
import trypact.internal.Payloads;
import trypact.internal.jdbc.Routines;

/** One call of the coordinator, with its decoded payload. It is valid while its handler runs. */
public final class Call<P> {
  /** The success or the refusal of the call that has created it, for a {@link BatchHandler}. */
  public static sealed class Answer {
    final Call<?> call;

    private Answer(Call<?> call) {
      this.call = call;
    }
  }

  /** The value with which a handler states that a call has not failed. */
  public static final class Accepted extends Answer implements TryResult<Void> {
    private Accepted(Call<?> call) {
      super(call);
    }

    @Override
    public boolean isPending() {
      return call.isPending;
    }
  }

  final CallRequest request;
  private final P payload;
  private final Connection connection;
  final Payloads payloads;
  Callbacks callbacks;
  // Null unless the handler is external.
  External.Effect effect;
  boolean hasBatchHandler;
  // Null in a Try, and for a batch handler.
  Integer runNumber;
  private Object result;
  // Null unless a batch handler has set a result.
  private String resultJson;
  Instant expiresAt;
  boolean isPending;
  // The reason, or null unless the call is refused.
  String refusal;

  Call(CallRequest request, P payload, Connection connection, Payloads payloads) {
    this.request = request;
    this.payload = payload;
    this.connection = connection;
    this.payloads = payloads;
  }

  /** Returns the branch's payload, which is the same in all of its operations. */
  public P payload() {
    return payload;
  }

  /**
   * Returns the connection of the local transaction, which rejects commit and rollback. Other
   * threads can use it only until the handler ends.
   *
   * @throws IllegalStateException in an external handler, which has no local transaction
   */
  public Connection connection() {
    requireLocalTransaction();
    return connection;
  }

  private void requireLocalTransaction() {
    if (effect != null) {
      throw new IllegalStateException(
          "an external handler has no local transaction; write your rows in a branch of their own");
    }
  }

  public String xid() {
    return request.text("xid");
  }

  public String branchId() {
    return request.text("branch_id");
  }

  /** Returns the name of the action, such as "wallet.debit". */
  public String action() {
    return request.text("action");
  }

  public Kind kind() {
    return Kind.of(request.text("kind"));
  }

  public Operation operation() {
    return Operation.of(request.text("operation"));
  }

  /** Returns 1 for the first call of this operation, 2 for its first retry, and so on. */
  public int attempt() {
    return request.field("attempt").asInt();
  }

  /** Returns the transaction's decision, which is {@link Decision#UNDECIDED} in a Try. */
  public Decision decision() {
    return switch (operation()) {
      case CONFIRM -> Decision.CONFIRM;
      case CANCEL -> Decision.CANCEL;
      case DELIVER -> Decision.of(request.text("decision"));
      default -> Decision.UNDECIDED;
    };
  }

  /** Returns why the transaction was cancelled, in a Cancel or in a Deliver that follows one. */
  public Cause cause() {
    return Cause.of(request.text("cause"));
  }

  /** Returns the entries that the initiator has added with {@link Transaction#metadata}. */
  public Map<String, String> metadata() {
    return request.metadata();
  }

  /** Returns the name of the token that has started the transaction; "" without tokens. */
  public String initiator() {
    return request.text("initiator");
  }

  /** Returns the initiator's W3C traceparent, or null if it has sent none. */
  public String traceParent() {
    return request.traceParent;
  }

  /** Returns the name of the branch's database, or null unless the participant has several. */
  public String database() {
    return request.field("database").textValue();
  }

  /** Returns the key with which {@link Participant#complete} ends this call if it is pending. */
  public Key key() {
    return new Key(xid(), branchId(), operation(), database(), runNumber);
  }

  /**
   * Returns the result of the branch's Try, in a Confirm or Cancel; null if it had none. For a Try
   * that has not succeeded, it returns the {@link #pending(Object) provisional result}, which an
   * external Try can read in its later runs.
   *
   * <p>A database error, or a result that does not fit the type, fails the handler with an
   * undeclared {@link SQLException} or {@link IOException}, so that the coordinator retries the
   * call.
   */
  public <R> R tryResult(Class<R> type) {
    try {
      if (effect == null) {
        request.tryResult = Routines.call(connection, "try_result", request.forRoutines());
      }
      return payloads.read(request.tryResult, type);
    } catch (SQLException | IOException error) {
      throw undeclared(error);
    }
  }

  /** Returns {@link #tryResult(Class)} with the type that this call's action declares. */
  public <R> R tryResult(Step<P, R> action) {
    if (!action.name().equals(action())) {
      throw new IllegalArgumentException("this is a call of " + action() + ", not of " + action);
    }
    return tryResult(action.resultType());
  }

  /**
   * Returns the shared result of another branch. Each call has the results of the branches in its
   * {@code after}. A Confirm also has those of the branches that name it in theirs, such as the
   * payment of an order, except the steps after a pivot.
   *
   * <p>A result that is missing or does not fit the type fails the handler with an undeclared
   * {@link IOException}.
   */
  public <R> R resultOf(String branchId, Class<R> type) {
    if (entry("omitted_results", branchId) != null) {
      String message =
          "the result of '%s' was omitted from this call, because the shared results are too large"
              + " together, or because it is not JSON; share a smaller JSON result";
      throw undeclared(new IOException(message.formatted(branchId)));
    }
    JsonNode shared = entry("shared_results", branchId);
    if (shared == null) {
      String message =
          "the call has not received a result of '%s'; that branch needs shareResult(), a"
              + " successful Try, and a place in the `after` of '%s', or for a Confirm the reverse";
      throw undeclared(new IOException(message.formatted(branchId, branchId())));
    }
    try {
      return payloads.read(shared.path("result").asText(), type);
    } catch (IOException error) {
      throw undeclared(error);
    }
  }

  /**
   * Throws a checked exception without a wrapper, as {@link Handler#run} permits. An unchecked
   * wrapper would match a {@code refuseOn} or a {@code catch} for business exceptions, and so turn
   * an outage into a refusal or a success.
   */
  @SuppressWarnings("unchecked")
  private static <E extends Exception> RuntimeException undeclared(Exception error) throws E {
    throw (E) error;
  }

  /** Whether the call has a step's result. After a Cancel, a message lacks that of a failed one. */
  public boolean hasResultOf(String branchId) {
    return entry("shared_results", branchId) != null || entry("omitted_results", branchId) != null;
  }

  private JsonNode entry(String field, String branchId) {
    for (JsonNode shared : request.field(field)) {
      if (shared.path("branch_id").asText().equals(branchId)) {
        return shared;
      }
    }
    return null;
  }

  /**
   * Runs a function after the handler's local transaction commits or rolls back. Use it instead of
   * {@code finally} to release a lock or to evict a cache, because the commit follows the handler's
   * return. The functions run in the handler's thread, the last one first, before the call is
   * answered or the handler runs again. An exception is only logged.
   */
  public void afterTransaction(Runnable callback) {
    requireLocalTransaction();
    Objects.requireNonNull(callbacks, "only a handler has a local transaction")
        .add(callback, request);
  }

  /** Returns the value of a handler that has succeeded. */
  public Accepted ok() {
    return new Accepted(this);
  }

  /**
   * Sets the result, which is stored as JSON of at most 64 KiB. It must not be false. In a batch
   * handler, the value is encoded at once, because a later call may change the same entity.
   */
  public Accepted result(Object value) {
    result = value;
    try {
      resultJson = hasBatchHandler ? payloads.write(value) : null;
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
    return ok();
  }

  String resultJson() throws IOException {
    if (resultJson != null) {
      return resultJson;
    }
    return result == null ? "null" : payloads.write(result);
  }

  /** Sets the end of a tcc Try's reservation, before which the transaction is decided. */
  public void expiresAt(Instant instant) {
    expiresAt = instant;
  }

  /**
   * Leaves the operation open after the commit, until {@link Participant#complete} ends it. An
   * external handler also runs again at each call.
   */
  public Accepted pending() {
    return pending(null);
  }

  /**
   * Leaves a Try open, with a provisional result such as the provider's payment page. The first one
   * that is not null is stored, and reaches {@link #tryResult} and the outcome of {@link
   * Transaction#start}. Other operations ignore it.
   */
  public Accepted pending(Object provisionalResult) {
    isPending = true;
    return result(provisionalResult);
  }

  /**
   * Refuses this call in a {@link BatchHandler}, which must return the answer. The call's writes
   * are rolled back. A plain handler throws {@link Refuse} instead.
   */
  public Answer refuse(String reason) {
    refusal = Objects.requireNonNull(reason, "reason");
    return new Answer(this);
  }

  boolean isRefused() {
    return refusal != null;
  }

  /** Throws if the handler has dropped the value of {@link #refuse}, which Java permits. */
  void requireUnrefused() {
    if (isRefused()) {
      throw new IllegalStateException(
          "a handler has returned a success after call.refuse; return the refusal from a batch"
              + " handler, or throw new Refuse(reason)");
    }
  }
}
