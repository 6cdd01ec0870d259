package bank;

import bank.SpringBank.Move;
import java.util.ArrayList;
import java.util.Comparator;
import trypact.participant.Call;
import trypact.participant.Handler;

/** The batch form of SpringBank. */
final class BatchHandlers implements SpringBank.Handlers {
  @Override
  public Handler<Move> of(SpringBank.Statement statement) {
    return Handler.batch(
        calls -> {
          // Sorted, so that concurrent batches lock accounts in the same order.
          calls.sort(Comparator.comparingInt(call -> call.payload().id()));
          var answers = new ArrayList<Call.Answer>();
          for (Call<Move> call : calls) {
            boolean isMoved = statement.update(call.payload()) > 0;
            answers.add(isMoved ? call.ok() : call.refuse("no_money"));
          }
          return answers;
        });
  }
}
