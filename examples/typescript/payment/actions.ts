// The actions and the topic of an order that is paid later.

import { messageAction, sagaAction, tccAction, topic } from "trypact";
import { z } from "zod";

/** Without a saved card, the buyer pays on the provider's page. */
export const Order = z.object({ item: z.string(), cents: z.int(), card: z.string().optional() });
export type Order = z.infer<typeof Order>;

/** The provider's id stays in the final result, because a refund needs it. */
export type Page = { id: string; url: string | null };

export const Hold = tccAction("shop.hold", { parse: Order });
export const Place = tccAction("shop.place", { parse: Order });
export const Pay = sagaAction<Order, Page>("shop.pay", { parse: Order });
/** Replaces a failed refund. Its payload is the id of the payment. */
export const RefundAgain = messageAction("shop.refund_again", { parse: z.string() });
export const OrderPaid = topic("order.paid", {
  parse: z.object({ xid: z.string(), item: z.string() }),
});
