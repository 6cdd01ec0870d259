package recipes;

import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.function.Consumer;
import org.apache.ibatis.annotations.Update;
import trypact.participant.Call;
import trypact.participant.Handler;
import trypact.participant.Participant;

/** The guide's batch handlers, on which test_transactions.py runs the conformance suite. */
final class Batches {
  public record Line(String sku, int n) {}

  public interface StockMapper {
    @Update(
        "UPDATE stock SET free = free - #{n}, held = held + #{n}"
            + " WHERE sku = #{sku} AND #{n} BETWEEN 1 AND free")
    boolean hold(Line line);

    @Update("UPDATE stock SET held = held - #{n} WHERE sku = #{sku}")
    void sell(Line line);

    @Update("UPDATE stock SET free = free + #{n}, held = held - #{n} WHERE sku = #{sku}")
    void release(Line line);
  }

  private final StockMapper stock;

  Batches(StockMapper stock) {
    this.stock = stock;
  }

  // Concurrent batches must lock their rows in the same order, or they can deadlock.
  static final Comparator<Call<Line>> BY_SKU = Comparator.comparing(call -> call.payload().sku());

  void addActions(Participant participant) {
    participant.tcc(
        "shop.reserve",
        Line.class,
        Handler.batch(this::hold),
        Handler.batch(calls -> settle(calls, stock::sell)),
        Handler.batch(calls -> settle(calls, stock::release)));
  }

  List<Call.Answer> hold(List<Call<Line>> calls) {
    calls.sort(BY_SKU);
    var answers = new ArrayList<Call.Answer>();
    for (Call<Line> call : calls) {
      Line line = call.payload();
      answers.add(stock.hold(line) ? call.result(line.n()) : call.refuse("out_of_stock"));
    }
    return answers;
  }

  List<Call.Accepted> settle(List<Call<Line>> calls, Consumer<Line> statement) {
    calls.sort(BY_SKU);
    calls.forEach(call -> statement.accept(call.payload()));
    return calls.stream().map(Call::ok).toList();
  }
}
