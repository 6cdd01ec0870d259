package shop.api;

public interface Accounts {
  void debit(String user, long cents);
}
