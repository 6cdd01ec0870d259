package shop.order;

/** The caller chooses the id, so that a duplicate request places no second order. */
record Order(long id, String user, String item, int count) {
  Order {
    // Jackson 2 reads a missing id as 0, which would give all such orders the same key.
    if (id <= 0) {
      throw new IllegalArgumentException("an order needs a positive id, got " + id);
    }
    if (user == null || user.length() > 64 || item == null || item.length() > 64 || count <= 0) {
      throw new IllegalArgumentException("an order needs a user, an item and a positive count");
    }
  }
}
