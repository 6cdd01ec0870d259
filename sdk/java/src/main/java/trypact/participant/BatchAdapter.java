package trypact.participant;

import java.util.ArrayList;
import java.util.HashSet;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.Stream;

/**
 * Runs a batch handler, for the calls of a batch or as the handler of a single call.
 *
 * @param isSoldOut whether the last batch has refused several calls without a write
 */
record BatchAdapter<P>(BatchHandler<P> handler, AtomicBoolean isSoldOut) implements Handler<P> {
  /** Spring would run the statements of other threads outside the local transaction. */
  @SuppressWarnings("serial")
  private static final class SequentialList<T> extends ArrayList<T> {
    SequentialList(List<T> items) {
      super(items);
    }

    @Override
    public Stream<T> parallelStream() {
      return stream();
    }
  }

  BatchAdapter(BatchHandler<P> handler) {
    this(handler, new AtomicBoolean());
  }

  @Override
  public Call.Accepted run(Call<P> call) throws Exception {
    runAll(List.of(call));
    if (call.isRefused()) {
      throw new Refuse(call.refusal);
    }
    return call.ok();
  }

  /** Throws unless the handler answers each call once. The calls then have their outcomes. */
  void runAll(List<Call<P>> calls) throws Exception {
    calls.forEach(call -> call.hasBatchHandler = true);
    List<? extends Call.Answer> answers = handler.run(new SequentialList<>(calls));
    var unanswered = new HashSet<Call<?>>(calls);
    for (Call.Answer answer : answers == null ? List.<Call.Answer>of() : answers) {
      if (answer == null || !unanswered.remove(answer.call)) {
        throw wrongAnswers("null, a second answer of a call, or an answer of another batch");
      }
      if (answer instanceof Call.Accepted) {
        answer.call.requireUnrefused();
      }
    }
    if (!unanswered.isEmpty()) {
      throw wrongAnswers("no answer for %d of %d calls".formatted(unanswered.size(), calls.size()));
    }
  }

  private static IllegalStateException wrongAnswers(String found) {
    return new IllegalStateException(
        "a batch handler must return one answer for each call, but has returned %s"
            .formatted(found));
  }
}
