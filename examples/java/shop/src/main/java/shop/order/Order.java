package shop.order;

/** A row of {@code orders}. MyBatis sets the id when it inserts the row. */
class Order {
  long id;
  final String xid;
  final String buyer;
  final long cents;
  final String note;

  Order(String xid, Sale sale) {
    this.xid = xid;
    this.buyer = sale.buyer();
    this.cents = sale.cents();
    this.note = sale.note();
  }
}
