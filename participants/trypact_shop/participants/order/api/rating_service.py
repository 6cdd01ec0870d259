"""Ratings of received goods: one for each item of an order, with an addition and an answer."""

from typing import Any

from sqlalchemy import ColumnElement, Connection, Row, func, insert, select, true, update

from trypact_shop.contracts import validation as checks
from trypact_shop.contracts.errors import NotFound, PreconditionFailed
from trypact_shop.participants.order.storage.queries import rate_status
from trypact_shop.participants.order.storage.shards import by_order
from trypact_shop.participants.order.storage.tables import (
    RateStatus,
    Status,
    item_order_ex,
    orders,
    rating,
)
from trypact_shop.runtime.calls import callers
from trypact_shop.runtime.calls.callers import Caller
from trypact_shop.runtime.calls.rpc import from_row, threaded
from trypact_shop.runtime.persistence.database import SqlServicer, time_s
from trypact_shop.v1 import rating_pb2, rating_pb2_grpc

STARS_MAX = 5
_LISTED_MAX = 100


class RatingService(SqlServicer, rating_pb2_grpc.RatingServiceServicer):
    """Serves proto/trypact_shop/v1/rating.proto."""

    @threaded
    def RateGoods(self, request: rating_pb2.RateGoodsRequest) -> rating_pb2.RateGoodsResponse:
        """Rate an item of an order, or add a text to its rating."""
        with self._engine.begin() as connection:
            _rate(connection, request.order_id, request.stars, request.text)
        return rating_pb2.RateGoodsResponse()

    @threaded
    def AnswerRating(
        self, request: rating_pb2.AnswerRatingRequest
    ) -> rating_pb2.AnswerRatingResponse:
        """Write the answer of the seller."""
        checks.text("answer", request.answer, most=checks.RATING_CHARACTERS_MAX)
        this = rating.c.order_id == request.order_id
        with self._engine.begin() as connection:
            shop_id = connection.scalar(select(rating.c.shop_id).where(this))
            if shop_id is None:
                raise NotFound(f"item {request.order_id} has no rating")
            callers.current().check_shop(shop_id, f"order {request.order_id}")
            connection.execute(update(rating).where(this).values(answer=request.answer))
        return rating_pb2.AnswerRatingResponse()

    @threaded
    def ListRatings(self, request: rating_pb2.ListRatingsRequest) -> rating_pb2.ListRatingsResponse:
        """Return the newest ratings."""
        with self._reading.connect() as connection:
            return list_ratings(connection, request.sku_id, callers.current())


def _rate(connection: Connection, order_id: int, stars: int, text: str) -> None:
    """Rate an item, or add a text to its rating; `stars` is 0 then.

    Raises Invalid, NotFound or PreconditionFailed.
    """
    checks.whole("stars", stars, 0, STARS_MAX)
    checks.text("text", text, least=0 if stars else 1, most=checks.RATING_CHARACTERS_MAX)
    query = select(orders).where(by_order(orders.c.order_id, order_id), orders.c.level == 3)
    item = connection.execute(query.with_for_update()).first()
    if item is None:
        raise NotFound(f"there is no item {order_id}")
    status = rate_status(item)
    if status is RateStatus.NOT_RECEIVED:
        now = Status(item.status).name
        raise PreconditionFailed.in_status(
            "order", order_id, now, "it must be RECEIVED or COMPLETED"
        )
    this = rating.c.order_id == order_id
    if stars and status is RateStatus.RATABLE:
        values = {"order_id": order_id, "sku_id": item.sku_id, "stars": stars, "text": text}
        connection.execute(insert(rating).values(shop_id=item.seller_shop_id, **values))
        _set_status(connection, order_id, RateStatus.RATED)
    elif not stars and status is RateStatus.RATED:
        connection.execute(update(rating).where(this).values(addition=text))
        _set_status(connection, order_id, RateStatus.CLOSED)
    else:
        _check_duplicate(connection.execute(select(rating).where(this)).first(), stars, text)


def _check_duplicate(known: Row[Any] | None, stars: int, text: str) -> None:
    """Raise PreconditionFailed unless the item has this rating or this addition already."""
    if known is None:
        raise PreconditionFailed("the item has no rating yet; rate it with 1 to 5 stars first")
    if (known.stars, known.text) != (stars, text) and (0, known.addition) != (stars, text):
        raise PreconditionFailed(
            "the item is already rated, and a rating can have only one addition"
        )


def _set_status(connection: Connection, order_id: int, status: RateStatus) -> None:
    this = by_order(orders.c.order_id, order_id)
    connection.execute(update(orders).where(this).values(rate_status=status))


def list_ratings(
    connection: Connection, sku_id: int, caller: Caller
) -> rating_pb2.ListRatingsResponse:
    """Return the newest ratings of a sku, or of all; a seller gets those of its shops."""
    these: ColumnElement[bool] = rating.c.sku_id == sku_id if sku_id else true()
    if caller.is_seller:
        these &= rating.c.shop_id.in_(caller.shop_ids)
    query = select(rating, item_order_ex.c.title).join(
        item_order_ex, item_order_ex.c.order_id == rating.c.order_id
    )
    if caller.is_seller:
        # Unanswered ratings first, so that the limit does not hide them.
        query = query.order_by(rating.c.answer != "")
    newest = query.where(these).order_by(rating.c.create_time.desc(), rating.c.order_id.desc())
    rows = connection.execute(newest.limit(_LISTED_MAX))
    found = [from_row(rating_pb2.Rating, row, time_s=time_s(row.create_time)) for row in rows]
    totals = select(func.count(), func.coalesce(func.sum(rating.c.stars), 0)).where(these)
    count, stars = connection.execute(totals).one()
    return rating_pb2.ListRatingsResponse(
        ratings=found, count=count, stars=float(stars) / count if count else 0
    )
