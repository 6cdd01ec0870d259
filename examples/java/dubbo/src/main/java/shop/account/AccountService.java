package shop.account;

import org.apache.dubbo.config.annotation.DubboService;
import shop.api.Accounts;
import trypact.client.Branch;
import trypact.client.Transaction;
import trypact.participant.Call;
import trypact.participant.Refuse;

@DubboService
public class AccountService implements Accounts {
  record Debit(String user, long cents) {}

  private final AccountMapper accounts;

  AccountService(AccountMapper accounts) {
    this.accounts = accounts;
  }

  @Override
  public void debit(String user, long cents) {
    Transaction.current().add(Branch.saga("account.debit", new Debit(user, cents)));
  }

  Call.Accepted take(Call<Debit> call) {
    if (!accounts.take(call.payload())) {
      throw new Refuse("no_money");
    }
    return call.ok();
  }

  Call.Accepted refund(Call<Debit> call) {
    accounts.refund(call.payload());
    return call.ok();
  }
}
