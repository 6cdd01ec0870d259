package shop.api;

public interface Storage {
  void sell(String user, String item, int count);
}
