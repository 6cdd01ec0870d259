package shop.order;

/** Builds the key of an order from its buyer and the request's idempotency key. */
class OrderKey {
  static String of(String buyer, String key) {
    // An empty key stays empty, so that Client.attempt rejects it. With the prefix, all later
    // orders of the buyer would be duplicates of the first.
    return key.isEmpty() ? "" : "order-" + buyer + "-" + key;
  }
}
