package shop.storage;

import org.apache.dubbo.config.annotation.DubboReference;
import org.apache.dubbo.config.annotation.DubboService;
import shop.api.Accounts;
import shop.api.Storage;
import trypact.client.Branch;
import trypact.client.Transaction;
import trypact.participant.Call;
import trypact.participant.Refuse;

@DubboService
public class StorageService implements Storage {
  record Line(String item, int count) {}

  private final StorageMapper stock;
  @DubboReference private Accounts accounts;

  StorageService(StorageMapper stock) {
    this.stock = stock;
  }

  @Override
  public void sell(String user, String item, int count) {
    Branch hold = Branch.tcc("storage.hold", new Line(item, count));
    long cents = Transaction.current().add(hold, Long.class);
    accounts.debit(user, cents);
  }

  Call.Accepted hold(Call<Line> call) {
    if (!stock.hold(call.payload())) {
      throw new Refuse("out_of_stock");
    }
    return call.result(stock.price(call.payload()));
  }

  Call.Accepted ship(Call<Line> call) {
    stock.ship(call.payload());
    return call.ok();
  }

  Call.Accepted release(Call<Line> call) {
    stock.release(call.payload());
    return call.ok();
  }
}
