package shop.storage;

import java.util.Comparator;
import java.util.List;
import org.springframework.stereotype.Service;
import org.springframework.web.client.RestClient;
import trypact.client.Branch;
import trypact.client.Transaction;
import trypact.participant.Call;
import trypact.participant.Refuse;

@Service
class StorageService {
  record Line(String item, int count, long cents) {}

  record Reservation(List<Line> lines) {
    Reservation {
      // Concurrent orders must lock their rows in the same order, or they can deadlock.
      lines = lines.stream().sorted(Comparator.comparing(Line::item)).toList();
    }
  }

  private final StorageMapper stock;
  private final RestClient accounts;

  StorageService(StorageMapper stock, RestClient accounts) {
    this.stock = stock;
    this.accounts = accounts;
  }

  Call.Accepted hold(Call<Reservation> call) {
    for (Line line : call.payload().lines()) {
      if (!stock.hold(line)) {
        throw new Refuse("out_of_stock");
      }
    }
    return call.ok();
  }

  Call.Accepted ship(Call<Reservation> call) {
    call.payload().lines().forEach(stock::ship);
    return call.ok();
  }

  Call.Accepted release(Call<Reservation> call) {
    call.payload().lines().forEach(stock::release);
    return call.ok();
  }

  /** Joins the caller's transaction. Only the checkout through Feign needs this method. */
  void sell(String buyer, long cents, List<Line> lines) {
    Transaction.current().add(Branch.tcc("storage.reserve", new Reservation(lines)));
    accounts.post().uri("/debits?buyer={b}&cents={c}", buyer, cents).retrieve().toBodilessEntity();
  }
}
