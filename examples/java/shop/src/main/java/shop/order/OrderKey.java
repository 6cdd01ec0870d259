package shop.order;

/** Builds the key of an order from its buyer and the request's idempotency key. */
class OrderKey {
  static class Invalid extends RuntimeException {}

  static String of(String buyer, String key) {
    // With an empty key, all later orders of the buyer would be duplicates of the first.
    // Client.attempt uses the tilde to number its attempts.
    if (key.isEmpty() || key.contains("~")) {
      throw new Invalid();
    }
    return "order-" + buyer + "-" + key;
  }
}
