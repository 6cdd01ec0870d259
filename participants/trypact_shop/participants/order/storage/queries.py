"""Reads orders for display."""

import json
from collections.abc import Collection, Sequence
from dataclasses import asdict
from typing import Any

from google.protobuf.message import Message
from sqlalchemy import (
    ColumnElement,
    Connection,
    FromClause,
    Row,
    Select,
    and_,
    bindparam,
    case,
    exists,
    func,
    literal,
    select,
    true,
    update,
)
from trypact import Refuse, payload

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.business import STOCK, Business
from trypact_shop.contracts.errors import Invalid, NotFound, PreconditionFailed
from trypact_shop.contracts.order import CreateRequest
from trypact_shop.flows.flow import Refused
from trypact_shop.flows.submit import xid_of
from trypact_shop.participants.order.storage import parcels
from trypact_shop.participants.order.storage.levels import Rows, order_rows
from trypact_shop.participants.order.storage.seller_notes import notes_of
from trypact_shop.participants.order.storage.shards import (
    batch_parameters,
    by_order,
    in_shard,
    in_shard_of_batch,
)
from trypact_shop.participants.order.storage.tables import (
    RateStatus,
    Reverse,
    Status,
    StatusEx,
    Visible,
    blocked_buyer,
    item_order_ex,
    order_operate_log,
    order_refund,
    order_return,
    order_return_log,
    order_ship,
    order_submission,
    orders,
    return_stock_document,
)
from trypact_shop.runtime.calls.callers import Caller
from trypact_shop.runtime.calls.rpc import from_row
from trypact_shop.runtime.persistence.database import save, time_s
from trypact_shop.v1 import order_pb2, return_pb2

PAGE_SIZE_MAX = 200
_PAGE_SIZE_DEFAULT = 50

_STATUSES = {each: order_pb2.OrderStatus.Value(f"ORDER_STATUS_{each.name}") for each in Status}

# An event changes one of these values of an order.
_EVENT_KEYS = ("status", "visible", "price_cents", "ship_expense_cents", "refunded_cents")
_CHANGES = {
    StatusEx.CANCELLING: order_pb2.ORDER_CHANGE_CANCELLING,
    StatusEx.REFUNDING: order_pb2.ORDER_CHANGE_REFUNDING,
}

_visible = func.coalesce(order_submission.c.refused_visible, orders.c.visible, Visible.NORMAL)
_DELETED = (Visible.DELETED, Visible.DELETED_FOR_EVER)
# An order that is neither refused nor created is pending.
_submissions = select(
    order_submission.c.id,
    order_submission.c.order_id.label("number"),
    order_submission.c.buyer_user_id.label("buyer"),
    order_submission.c.refused_by,
    order_submission.c.refused_reason,
    _visible.in_(_DELETED).label("is_deleted"),
    order_submission.c.create_time.label("submit_time"),
    orders,
)
_of_submission = orders.c.order_id == order_submission.c.order_id
_submissions_by_id = _submissions.outerjoin(
    orders, _of_submission & in_shard_of_batch(orders)
).where(order_submission.c.order_id.in_(bindparam("order_ids", expanding=True)))
# Each shop's order, followed by its items.
_suborders: Select[Any] = (
    select(
        *orders.c["order_id", "payment_order_id", "level", "seller_shop_id", "sku_id", "quantity"],
        *orders.c["status", "status_ex", "reverse_status", "rate_status", "coupon_id"],
        *orders.c["price_cents", "promotion_amount_cents", "cost_cents", "ship_expense_cents"],
        *orders.c["refunded_cents", "refunded_quantity", "seller_comment", "tags", "external_id"],
        *orders.c["expire_time", "settle_time"],
        *item_order_ex.c["title", "attributes", "image", "shop_name"],
        item_order_ex.c.price_cents.label("list_price_cents"),
        order_ship.c.express_company,
        order_ship.c.parcel_number,
        order_ship.c.code,
    )
    .outerjoin(
        item_order_ex,
        (item_order_ex.c.order_id == orders.c.order_id) & in_shard_of_batch(item_order_ex),
    )
    .outerjoin(
        order_ship, (order_ship.c.order_id == orders.c.order_id) & in_shard_of_batch(order_ship)
    )
    .where(orders.c.payment_order_id.in_(bindparam("order_ids", expanding=True)))
    .where(in_shard_of_batch(orders))
    .where(orders.c.level > 1)
    .order_by(orders.c.order_id)
)
_returns = select(order_return, *return_stock_document.c["document_id", "is_unsellable"]).outerjoin(
    return_stock_document, return_stock_document.c.return_id == order_return.c.return_id
)


def get_orders(
    connection: Connection, order_ids: Sequence[int]
) -> list[order_pb2.Order | NotFound]:
    """Return the order of each id, and NotFound for an unknown one."""
    rows = connection.execute(_submissions_by_id, batch_parameters(order_ids)).all()
    found = {order.order_id: order for order in _orders(connection, rows)}
    return [found.get(number) or NotFound(f"there is no order {number}") for number in order_ids]


def payment_order_id(connection: Connection, shop_order_id: int) -> int:
    """Return the payment order of a shop's order. Raises NotFound."""
    query = select(orders.c.payment_order_id).where(
        by_order(orders.c.order_id, shop_order_id), orders.c.level == 2
    )
    found = connection.scalar(query)
    if found is None:
        raise NotFound(f"there is no shop order {shop_order_id}")
    return int(found)


def return_of(connection: Connection, return_id: int) -> Row[Any]:
    """Return a row of `order_return` with its return-stock document, if any. Raises NotFound."""
    query = _returns.where(order_return.c.return_id == return_id)
    row = connection.execute(query).first()
    if row is None:
        raise NotFound(f"there is no return {return_id}")
    return row


def pieces_of(row: Row[Any]) -> dict[int, int]:
    """Return the pieces of a return by the order of their sku."""
    return {int(order_id): quantity for order_id, quantity in json.loads(row.items).items()}


def returns(
    connection: Connection, request: return_pb2.ListReturnsRequest, caller: Caller
) -> list[return_pb2.Return]:
    """Return the first PAGE_SIZE_MAX matching returns that the caller may see."""
    number = order_return.c.return_id
    first = number.asc() if request.oldest_first else number.desc()
    query = _returns.order_by(first).limit(PAGE_SIZE_MAX)
    if request.buyer_user_id:
        query = query.where(order_return.c.buyer_user_id == request.buyer_user_id)
    if request.order_id:
        query = query.where(order_return.c.order_id == request.order_id)
    if request.states:
        query = query.where(order_return.c.state.in_(request.states))
    if caller.is_seller:
        query = query.where(order_return.c.seller_shop_id.in_(caller.shop_ids))
    return return_messages(connection, connection.execute(query).all())


def return_messages(connection: Connection, rows: Sequence[Row[Any]]) -> list[return_pb2.Return]:
    """Return the messages of returns with their changes; the enums have the tables' numbers."""
    found = {row.return_id: _return(row) for row in rows}
    versions = {row.return_id: row.version for row in rows}
    log = order_return_log
    query = select(log).where(log.c.return_id.in_(list(found))).order_by(log.c.version)
    for each in connection.execute(query):
        # The log is read later than the returns, so it can have newer changes.
        if each.version <= versions[each.return_id]:
            found[each.return_id].changes.add(
                step=each.step,
                state=each.state,
                remark=each.remark,
                time_s=time_s(each.create_time),
            )
    return list(found.values())


def _return(row: Row[Any]) -> return_pb2.Return:
    document = return_pb2.ReturnStockDocument(
        document_id=row.document_id, is_unsellable=row.is_unsellable
    )
    return from_row(
        return_pb2.Return,
        row,
        shop_id=row.seller_shop_id,
        items=[
            order_pb2.ItemPieces(order_id=order_id, quantity=quantity)
            for order_id, quantity in pieces_of(row).items()
        ],
        parcel=_parcel(row),
        stock_document=document if row.document_id else None,
        changes=None,
    )


def shop_order_ids(connection: Connection, order_ids: Sequence[int]) -> list[order_pb2.ShopOrderId]:
    """Return the numbers of the shops' orders of some payment orders."""
    query = select(
        orders.c.payment_order_id.label("order_id"),
        orders.c.seller_shop_id.label("shop_id"),
        orders.c.order_id.label("shop_order_id"),
    ).where(
        orders.c.payment_order_id.in_(bindparam("order_ids", expanding=True)),
        in_shard_of_batch(orders),
        orders.c.level == 2,
    )
    rows = connection.execute(query, batch_parameters(order_ids))
    return [order_pb2.ShopOrderId(**row) for row in rows.mappings()]


def shop_order_of(order: order_pb2.Order, shop_order_id: int) -> order_pb2.ShopOrder:
    """Return a shop's order of a payment order."""
    return next(shop for shop in order.shops if shop.order_id == shop_order_id)


def list_orders(
    connection: Connection, request: order_pb2.ListOrdersRequest, caller: Caller
) -> order_pb2.ListOrdersResponse:
    """Return a page of the orders that the caller may see. Raises Invalid."""
    checks.whole("page_size", request.page_size, 0, PAGE_SIZE_MAX)
    size = request.page_size or _PAGE_SIZE_DEFAULT
    number = order_submission.c.id
    first = number.asc() if request.oldest_first else number.desc()
    joined = _of_submission & _in_shard_of_buyer(orders, request.buyer_user_id)
    query = _submissions.outerjoin(orders, joined).order_by(first).limit(size + 1)
    if request.deleted:
        query = query.where(_visible == Visible.DELETED)
    elif not caller.is_seller:
        # A deletion changes only the buyer's list.
        query = query.where(_visible.not_in(_DELETED))
    if request.buyer_user_id:
        query = query.where(order_submission.c.buyer_user_id == request.buyer_user_id)
    if caller.is_seller:
        query = query.where(_has_goods_of(caller.shop_ids, request))
    elif request.status:
        query = query.where(_has_status(orders, request.status))
    if request.page_token:
        token = request.page_token
        if not (token.isascii() and token.isdigit() and len(token) <= len(str(checks.ID_MAX))):
            raise Invalid("page_token", f"must be an unchanged next_page_token, got {token!r}")
        last = int(token)
        query = query.where(number > last if request.oldest_first else number < last)
    rows = connection.execute(query).all()
    more = len(rows) > size
    found = _orders(connection, rows[:size])
    if caller.is_seller:
        found = [part_of_shops(order, caller.shop_ids) for order in found]
    return order_pb2.ListOrdersResponse(
        orders=found,
        next_page_token=str(rows[size - 1].id) if more else "",
    )


def _in_shard_of_buyer(table: FromClause, buyer_user_id: int) -> ColumnElement[bool]:
    """Return the condition for the shard of a buyer; 0 stands for all buyers."""
    return in_shard(table, buyer_user_id) if buyer_user_id else true()


def _has_goods_of(
    shop_ids: Collection[int], request: order_pb2.ListOrdersRequest
) -> ColumnElement[bool]:
    """Return the condition for payment orders with a matching order of one of the shops."""
    of_shop = orders.alias()
    return exists().where(
        of_shop.c.payment_order_id == orders.c.order_id,
        _in_shard_of_buyer(of_shop, request.buyer_user_id),
        _has_status(of_shop, request.status) if request.status else true(),
        of_shop.c.level == 2,
        of_shop.c.seller_shop_id.in_(shop_ids),
    )


# The fields of a payment order that the sellers of its goods may see.
_OF_SELLERS = (
    "order_id",
    "buyer_user_id",
    "status",
    "version",
    "create_time_s",
    "expire_time_s",
    "extra",
    "buyer_comment",
    "invoice_title",
    "client_type",
    "source",
    "marketplace",
    "cancel_reason",
    "change",
)


def part_of_shops(order: order_pb2.Order, shop_ids: Collection[int]) -> order_pb2.Order:
    """Return an order with the goods of some shops only, and without the buyer's payment."""
    part = order_pb2.Order(
        shops=[shop for shop in order.shops if shop.shop_id in shop_ids],
        **{name: getattr(order, name) for name in _OF_SELLERS},
    )
    for shop in part.shops:
        # The buyer shows it to the seller.
        shop.code = ""
    for name in ("business", "recipient"):
        if order.HasField(name):
            getattr(part, name).CopyFrom(getattr(order, name))
    return part


def _has_status(table: FromClause, status: order_pb2.OrderStatus.ValueType) -> ColumnElement[bool]:
    """Return the condition for orders with a status. Raises Invalid."""
    found = next((own for own, wire in _STATUSES.items() if wire == status), None)
    if found is None:
        raise Invalid("status", f"must be the status of a created order, got {status}")
    return (table.c.status == found) & (table.c.status_ex != StatusEx.INIT)


def list_events(connection: Connection, order_id: int) -> list[order_pb2.OrderEvent]:
    """Return the changes of an order and its shops' orders, oldest first."""
    log = order_operate_log
    query = (
        select(log)
        .join(orders, orders.c.order_id == log.c.order_id)
        .where(by_order(orders.c.payment_order_id, order_id))
        .order_by(log.c.id)
    )
    events: dict[str, order_pb2.OrderEvent] = {}
    for row in connection.execute(query):
        before, after = json.loads(row.before), json.loads(row.after)
        is_changed = any(before.get(key) != after.get(key) for key in _EVENT_KEYS)
        # A parcel before the last one changes no status.
        is_changed |= row.operate_type == parcels.OPERATION
        # A change of a shop's order may change the payment order too, which is logged after it.
        if is_changed and row.xid not in events:
            events[row.xid] = order_pb2.OrderEvent(
                order_id=row.order_id,
                action=row.operate_type,
                status=_STATUSES[Status[after["status"]]],
                xid=row.xid,
                actor=row.actor,
                time_s=time_s(row.create_time),
            )
    return list(events.values())


_DELETIONS = {
    order_pb2.DELETION_NONE: Visible.NORMAL,
    order_pb2.DELETION_RESTORABLE: Visible.DELETED,
    order_pb2.DELETION_FOR_EVER: Visible.DELETED_FOR_EVER,
}
_ENDED = (Status.CANCELLED, Status.CLOSED, Status.COMPLETED)


def delete_order(connection: Connection, request: order_pb2.DeleteOrderRequest) -> None:
    """Hide an ended order, or show it again. Raises Invalid, NotFound or PreconditionFailed."""
    target = _DELETIONS.get(request.deletion)
    if target is None:
        raise Invalid("deletion", f"must be NONE, RESTORABLE or FOR_EVER, got {request.deletion}")
    refused = update(order_submission).where(
        order_submission.c.order_id == request.order_id,
        order_submission.c.refused_by != "",
        order_submission.c.refused_visible.is_distinct_from(Visible.DELETED_FOR_EVER),
    )
    if connection.execute(refused.values(refused_visible=target)).rowcount:
        return
    this = by_order(orders.c.order_id, request.order_id)
    query = select(orders).where(this, orders.c.level == 1)
    order = connection.execute(query.with_for_update()).first()
    if order is None or order.visible == Visible.INITIAL:
        raise NotFound(f"there is no order {request.order_id}")
    if order.status not in _ENDED or order.visible == Visible.DELETED_FOR_EVER:
        status = "deleted for ever" if order.visible else Status(order.status).name
        raise PreconditionFailed.in_status(
            "order", request.order_id, status, "it must be CANCELLED, CLOSED or COMPLETED"
        )
    connection.execute(update(orders).where(this).values(visible=target))


def as_placed(create: CreateRequest, rows: Rows) -> order_pb2.Order:
    """Return an order as its buyer places it; `rows` are those of `order_rows`."""
    items = {item.sku_id: item for item in create.items}
    order = _from_columns(
        order_pb2.Order,
        rows[0],
        xid=xid_of(create.order_id),
        status=order_pb2.ORDER_STATUS_PENDING,
        business=create.business.message if create.business else None,
        recipient=asdict(create.recipient) if create.recipient else None,
    )
    for row in rows[1:]:
        if row["level"] == 2:
            shop = _from_columns(order_pb2.ShopOrder, row, shop_id=row["seller_shop_id"])
            order.shops.append(shop)
        else:
            item = items[row["sku_id"]]
            goods = {"title": item.title, "list_price_cents": item.price_cents}
            goods |= {"attributes": item.attributes, "image": item.image}
            order.shops[-1].shop_name = item.shop_name
            order.shops[-1].items.append(_from_columns(order_pb2.OrderItem, row, **goods))
    return order


def _from_columns[MessageT: Message](
    kind: type[MessageT], row: dict[str, Any], **others: Any
) -> MessageT:
    """Like `from_row`, for a new row that lacks the columns with defaults."""
    fields = {name: row[name] for name in kind.DESCRIPTOR.fields_by_name if name in row}
    return kind(**fields | others)


def preview(create: CreateRequest) -> order_pb2.Order:
    """Return the prices of an order that does not exist, whose number is a placeholder."""
    order = as_placed(create, order_rows(create))
    order.ClearField("status")
    order.ClearField("xid")
    for numbered in (order, *order.shops, *(item for shop in order.shops for item in shop.items)):
        numbered.ClearField("order_id")
    return order


def is_settled(order: order_pb2.Order) -> bool:
    """Whether the outcome of the order's transaction is recorded."""
    if order.status == order_pb2.ORDER_STATUS_CANCELLED:
        return order.HasField("refusal")
    return order.status != order_pb2.ORDER_STATUS_PENDING


def last_submission(connection: Connection) -> int:
    """Return the id of the newest submission; 0 without any."""
    return connection.scalar(select(func.max(order_submission.c.id))) or 0


def unsettled(connection: Connection, first: int, last: int) -> list[int]:
    """Return the orders without a recorded outcome in a range of submissions, oldest first."""
    unknown = orders.c.order_id.is_(None) | (orders.c.status_ex == StatusEx.INIT)
    given_up = (orders.c.status == Status.CANCELLED) & (orders.c.visible == Visible.INITIAL)
    query = (
        select(order_submission.c.order_id)
        .outerjoin(orders, _of_submission)
        .where(order_submission.c.refused_by == literal(""), unknown | given_up)
        .where(order_submission.c.id.between(first, last))
        .order_by(order_submission.c.order_id)
    )
    return list(connection.scalars(query))


def totals(connection: Connection) -> order_pb2.GetOrderTotalsResponse:
    """Return counts and sums over all orders."""
    created = and_(
        orders.c.visible != Visible.INITIAL,
        orders.c.status_ex != StatusEx.INIT,
        orders.c.status != Status.CANCELLED,
    )
    paid = and_(created, orders.c.status != Status.CREATED)
    in_stock = orders.c.type == STOCK.type
    refused = (orders.c.status == Status.CANCELLED) | (
        orders.c.order_id.is_(None) & (order_submission.c.refused_by != literal(""))
    )

    def count(condition: Any, what: Any = 1) -> Any:
        return func.coalesce(func.sum(case((condition, what), else_=0)), 0)

    row = connection.execute(
        select(
            func.count().label("all"),
            count(created).label("confirmed"),
            count(refused).label("cancelled"),
            count(created, orders.c.money_paid_cents - orders.c.refunded_money_cents).label(
                "money_paid_cents"
            ),
            count(created, orders.c.coins_paid - orders.c.refunded_coins).label("coins_paid"),
            count(created & in_stock, orders.c.quantity).label("pieces"),
            count(paid).label("paid"),
            count(paid & in_stock, orders.c.quantity).label("paid_pieces"),
        ).select_from(order_submission.outerjoin(orders, _of_submission))
    ).one()
    # On levels 1 and 2.
    coupons = select(func.count()).where(
        created, orders.c.coupon_id.is_not(None), ~orders.c.is_coupon_returned
    )
    taken_back = connection.execute(
        select(func.coalesce(func.sum(order_refund.c.taken_back), 0))
        .join(orders, orders.c.order_id == order_refund.c.order_id)
        .where(in_stock)
    ).scalar_one()
    return order_pb2.GetOrderTotalsResponse(
        pending=row.all - int(row.confirmed) - int(row.cancelled),
        confirmed=int(row.confirmed),
        cancelled=int(row.cancelled),
        money_paid_cents=int(row.money_paid_cents),
        coins_paid=int(row.coins_paid),
        coupons=connection.execute(coupons).scalar_one(),
        pieces=int(row.pieces) - int(taken_back),
        paid=int(row.paid),
        paid_pieces=int(row.paid_pieces) - int(taken_back),
    )


def block_buyer(connection: Connection, user_id: int, reason: str) -> None:
    """Refuse a buyer's orders from now on. Raises Invalid."""
    checks.identity("user_id", user_id)
    checks.text("reason", reason)
    save(connection, blocked_buyer, {"user_id": user_id, "reason": reason})


def _orders(connection: Connection, rows: Sequence[Row[Any]]) -> list[order_pb2.Order]:
    numbers = [row.number for row in rows]
    shops: dict[int, list[order_pb2.ShopOrder]] = {number: [] for number in numbers}
    for suborder in connection.execute(_suborders, batch_parameters(numbers)):
        of_order = shops[suborder.payment_order_id]
        if suborder.level == 2:
            of_order.append(_shop_order(suborder))
        else:
            # The wire has the numbers of the table's enum.
            item = from_row(
                order_pb2.OrderItem, suborder, rate_status=rate_status(suborder), shipped_quantity=0
            )
            of_order[-1].items.append(item)
            of_order[-1].shop_name = suborder.shop_name
    parcels.add_shipped(connection, [shop for of_order in shops.values() for shop in of_order])
    return [_order(row, shops[row.number]) for row in rows]


def _shop_order(row: Row[Any]) -> order_pb2.ShopOrder:
    return from_row(
        order_pb2.ShopOrder,
        row,
        shop_id=row.seller_shop_id,
        status=_status(row),
        parcel=_parcel(row),
        has_open_return=row.reverse_status in (Reverse.OPEN, Reverse.REFUNDING),
        seller_notes=notes_of(row),
        expire_time_s=row.expire_time,
        settle_time_s=time_s(row.settle_time) if row.settle_time else 0,
        items=None,
        shipped_parcels=None,
    )


def _parcel(row: Row[Any]) -> order_pb2.Parcel | None:
    if not row.parcel_number:
        return None
    return order_pb2.Parcel(express_company=row.express_company, parcel_number=row.parcel_number)


def rate_status(row: Row[Any]) -> RateStatus:
    """Return whether the buyer can rate an item."""
    is_received = row.status in (Status.RECEIVED, Status.COMPLETED)
    return RateStatus(row.rate_status or (RateStatus.RATABLE if is_received else 0))


def _order(row: Row[Any], shops: list[order_pb2.ShopOrder]) -> order_pb2.Order:
    """Return the order of a submission. Before its Try, the columns of `orders` are NULL."""
    status = _submission_status(row)
    refused = Refused.of(row.refused_by, Refuse(row.refused_reason)) if row.refused_by else None
    return from_row(
        order_pb2.Order,
        row,
        order_id=row.number,
        buyer_user_id=row.buyer,
        status=status,
        shops=shops,
        xid=xid_of(row.number),
        create_time_s=time_s(row.submit_time),
        expire_time_s=row.expire_time if status == order_pb2.ORDER_STATUS_CREATED else 0,
        business=payload.decode(row.business.encode(), Business).message if row.business else None,
        recipient=json.loads(row.recipient) if row.recipient else None,
        refusal=as_refusal(refused),
        change=_CHANGES.get(row.status_ex),
    )


def as_refusal(refused: Refused | None) -> order_pb2.Refusal | None:
    """Return a refusal as a message of the API."""
    return order_pb2.Refusal(**asdict(refused), reason=refused.reason) if refused else None


def _submission_status(row: Row[Any]) -> order_pb2.OrderStatus.ValueType:
    if row.order_id is not None:
        return _status(row)
    return order_pb2.ORDER_STATUS_CANCELLED if row.refused_by else order_pb2.ORDER_STATUS_PENDING


def _status(row: Row[Any]) -> order_pb2.OrderStatus.ValueType:
    if row.status_ex == StatusEx.INIT:
        return order_pb2.ORDER_STATUS_PENDING
    return _STATUSES[Status(row.status)]
