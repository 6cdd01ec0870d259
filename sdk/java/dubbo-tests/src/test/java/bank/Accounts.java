package bank;

import java.util.concurrent.CompletableFuture;
import org.apache.dubbo.common.stream.StreamObserver;

/** The interface of all providers. Each debit is a branch that writes one row. */
public interface Accounts {
  String DONE = "done";

  String debit();

  CompletableFuture<String> debitInFuture(boolean fails);

  String debitInAsyncContext(boolean fails);

  void debitInStream(StreamObserver<String> results);

  /** The participant refuses this debit. */
  String debitTooMuch();

  String debitAndThrow();

  /** Throws before it uses the transaction. */
  String find() throws NoSuchFieldException;

  /** Never uses the transaction. */
  String price();

  /** Returns the names of the call's attachments that belong to trypact. */
  String attachments();

  /** Makes two equal calls to a further provider. */
  String relayTwoDebits();

  /** Joins, and returns the attachments of a further call outside of the transaction. */
  String relayOutside();

  /** Joins, and ignores the RpcException of a further call. */
  String relayAndIgnoreError();
}
