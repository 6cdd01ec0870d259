package shop.storage;

import org.springframework.stereotype.Service;
import org.springframework.web.client.RestClient;
import trypact.Branch;
import trypact.Call;
import trypact.Refusal;
import trypact.Transaction;

@Service
class StorageService {
  record Line(String item, int count) {}

  private final StorageMapper stock;
  private final RestClient accounts;

  StorageService(StorageMapper stock, RestClient accounts) {
    this.stock = stock;
    this.accounts = accounts;
  }

  void sell(String user, String item, int count) {
    Branch hold = Branch.tcc("storage.hold", new Line(item, count));
    long cents = Transaction.current().add(hold, Long.class);
    accounts.post().uri("/debits?user={u}&cents={c}", user, cents).retrieve().toBodilessEntity();
  }

  Call.Accepted hold(Call<Line> call) {
    if (!stock.hold(call.payload())) {
      throw new Refusal("out_of_stock");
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
