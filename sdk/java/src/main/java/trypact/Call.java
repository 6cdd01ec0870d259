package trypact;

import com.fasterxml.jackson.databind.JsonNode;
import java.io.IOException;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Instant;

/** One call of the coordinator, with its decoded payload. It is valid while its handler runs. */
public final class Call<P> {
  /** The value with which a {@link TryHandler} states that it does not refuse its call. */
  public static final class Accepted {
    private Accepted() {}
  }

  private final String body;
  private final JsonNode fields;
  private final P payload;
  private final Connection connection;
  private final Payloads payloads;
  Object result;
  Instant expiresAt;
  boolean isPending;

  Call(String body, JsonNode fields, P payload, Connection connection, Payloads payloads) {
    this.body = body;
    this.fields = fields;
    this.payload = payload;
    this.connection = connection;
    this.payloads = payloads;
  }

  public P payload() {
    return payload;
  }

  /** Returns the connection of the local transaction, which rejects commit and rollback. */
  public Connection connection() {
    return connection;
  }

  public String xid() {
    return fields.path("xid").asText();
  }

  public String branchId() {
    return fields.path("branch_id").asText();
  }

  /** Returns the name of the branch's database, or null unless the participant has several. */
  public String database() {
    return fields.path("database").textValue();
  }

  /** Returns another field of the request, such as "attempt", "metadata" or "traceparent". */
  public JsonNode field(String name) {
    return fields.path(name);
  }

  /** Returns the result of the branch's Try, in a Confirm or Cancel; null if it had none. */
  public <R> R tryResult(Class<R> type) throws SQLException, IOException {
    return payloads.read(Routines.call(connection, "try_result", body), type);
  }

  /** Returns the value of a Try that has succeeded. */
  public Accepted ok() {
    return new Accepted();
  }

  /** Sets the result, which is stored as JSON of at most 64 KiB. A Try's must not be false. */
  public Accepted result(Object value) {
    result = value;
    return ok();
  }

  /** Sets the end of a tcc Try's reservation, before which the transaction is decided. */
  public void expiresAt(Instant instant) {
    expiresAt = instant;
  }

  /** Leaves the operation open after the commit, until {@link Participant#complete} ends it. */
  public Accepted pending() {
    isPending = true;
    return ok();
  }
}
