package payment;

import static trypact.client.Action.messageAction;
import static trypact.client.Action.sagaAction;
import static trypact.client.Action.tccAction;

import trypact.client.MessageAction;
import trypact.client.SagaAction;
import trypact.client.TccAction;
import trypact.client.Topic;

/** The actions and the topic of the shop, with the types of their payloads and results. */
interface Shop {
  record Paid(String xid, String item) {}

  TccAction<Order, Void> HOLD = tccAction("shop.hold", Order.class);
  TccAction<Order, Void> PLACE = tccAction("shop.place", Order.class);
  SagaAction<Order, Page> PAY = sagaAction("shop.pay", Order.class, Page.class);
  Topic<Paid> PAID = new Topic<>("order.paid", Paid.class);

  /** Replaces a failed refund. Its payload is the id of the payment. */
  MessageAction<String> REFUND_AGAIN = messageAction("shop.refund_again", String.class);
}
