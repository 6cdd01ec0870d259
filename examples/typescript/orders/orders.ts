import { Refuse } from "trypact";
import { type EntityManager, EntitySchema } from "typeorm";

/** One item of a cart. `cents` is the price of the whole line. */
type Line = { item: string; count: number; cents: number };

/** The cart as the buyer saw it at the checkout. A real service takes `buyer` from the session. */
export type Draft = { buyer: string; lines: Line[]; coupon?: string; note?: string };

/**
 * A draft with the total that the buyer pays. Any instance may save it, even one of another
 * release, whose `total` could differ.
 */
export type Sale = Draft & { cents: number };

const isText = (value: unknown) => typeof value === "string";
const isLine = (line: any) =>
  isText(line?.item) && [line.count, line.cents].every(Number.isSafeInteger);

export function isDraft(body: any): body is Draft {
  const hasLines = Array.isArray(body?.lines) && body.lines.length > 0 && body.lines.every(isLine);
  return hasLines && [body.buyer, body.coupon ?? "", body.note ?? ""].every(isText);
}

/** Returns the price in cents. A coupon takes off a tenth. */
function total({ lines, coupon }: Draft): number {
  const cents = lines.reduce((sum, line) => sum + line.cents, 0);
  return coupon ? cents - Math.floor(cents / 10) : cents;
}

/** Copies only the known fields of a request, and adds the total. */
export function toSale(draft: Draft): Sale {
  const { buyer, coupon, note } = draft;
  const lines = draft.lines.map(({ item, count, cents }) => ({ item, count, cents }));
  return { buyer, lines, coupon, note, cents: total(draft) };
}

/** Throws for a field of another release, so that this instance saves no order without it. */
export function parseSale(payload: any): Sale {
  const { buyer, lines, coupon, note, cents, ...others } = payload;
  if (!isDraft(payload) || !Number.isSafeInteger(cents)) throw new TypeError("it is not a sale");
  const othersOfLines = lines.map(({ item, count, cents, ...others }: Line) => others);
  const [unknown] = [others, ...othersOfLines].flatMap(Object.keys);
  if (unknown !== undefined) throw new TypeError(`${unknown} is unknown`);
  return { ...payload, cents };
}

const text = { type: String };
const integer = { type: Number };
const textKey = { ...text, primary: true };
const integerKey = { ...integer, primary: true };
const CartLine = new EntitySchema<Line & { buyer: string }>({
  name: "cart_lines",
  columns: { buyer: textKey, item: textKey, count: integer, cents: integer },
});
const Coupon = new EntitySchema<{ code: string }>({ name: "coupons", columns: { code: textKey } });
const Order = new EntitySchema<{
  id: number;
  xid: string;
  buyer: string;
  cents: number;
  note?: string;
}>({
  name: "orders",
  columns: {
    id: { ...integerKey, generated: true },
    xid: text,
    buyer: text,
    cents: integer,
    note: text,
  },
});
const OrderLine = new EntitySchema<{ orderId: number; item: string; count: number }>({
  name: "order_lines",
  columns: { orderId: { ...integerKey, name: "order_id" }, item: textKey, count: integer },
});
export const entities = [CartLine, Coupon, Order, OrderLine];

/** Turns the cart and the coupon into an order, and returns the order's id. */
export async function saveOrder(tx: EntityManager, xid: string, sale: Sale): Promise<number> {
  const { buyer, lines, coupon, note } = sale;
  for (const { item, count, cents } of lines) {
    const { affected } = await tx.delete(CartLine, { buyer, item, count, cents });
    if (!affected) throw new Refuse("cart_changed");
  }
  if (coupon) {
    const { affected } = await tx.delete(Coupon, { code: coupon });
    if (!affected) throw new Refuse("coupon_used");
  }
  const { id } = await tx.save(Order, { xid, buyer, cents: sale.cents, note });
  const orderLines = lines.map(({ item, count }) => ({ orderId: id, item, count }));
  await tx.insert(OrderLine, orderLines);
  return id;
}
