package trypact;

import java.util.concurrent.atomic.AtomicReference;

/** Runs the application's transactions, and checks that they keep their contract. */
final class Fence {
  private static final String SWALLOWED =
      "Transactions must run the work, and throw its exception unchanged after a rollback";

  private record Success(String text) {}

  private final Transactions transactions;
  // Whether a call has passed checkRollback and checkCommit.
  private volatile boolean isVerified;

  Fence(Transactions transactions) {
    this.transactions = transactions;
  }

  /** Runs the work in a local transaction, and returns only if the work has succeeded. */
  String transact(Envelope call, Transactions.Work<String> work) throws Exception {
    var success = new AtomicReference<Success>();
    transactions.run(
        call,
        db -> {
          success.set(null); // Transactions may repeat its work, as after a deadlock.
          if (db.getAutoCommit()) {
            throw new IllegalStateException(
                "Transactions must begin a transaction, and pass its connection to the work");
          }
          success.set(new Success(work.run(db)));
          return success.get();
        });
    if (success.get() == null) {
      throw new IllegalStateException(SWALLOWED);
    }
    return success.get().text;
  }

  /** Throws unless the work gets an open transaction, and its exception is passed on. */
  void checkRollback(Envelope call) throws Exception {
    if (isVerified) {
      return;
    }
    var probe = new Refusal(SWALLOWED);
    try {
      transact(
          call,
          db -> {
            throw probe;
          });
    } catch (Refusal refusal) {
      if (refusal != probe) {
        throw refusal;
      }
    }
  }

  /** Throws unless a new transaction finds the answer that a handler has just stored. */
  void checkCommit(Envelope call, String body) throws Exception {
    if (isVerified) {
      return;
    }
    transact(
        call,
        db -> {
          if (Routines.call(db, "enter", body) == null) {
            throw new IllegalStateException(
                "Transactions has returned without a commit; commit after the work");
          }
          return null;
        });
    isVerified = true;
  }
}
