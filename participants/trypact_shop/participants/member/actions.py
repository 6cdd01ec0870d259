"""The member participant's actions: points and memberships."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict

from sqlalchemy import Connection, bindparam, insert, select, update
from trypact import Call, Participant, Refuse, RetryLater, batch_handler
from trypact.fence import Fence

from trypact_shop.contracts import topics
from trypact_shop.contracts.member import EXTEND, SHORTEN, AddPointsRequest, TakePointsRequest
from trypact_shop.participants.member.membership import Extend, Shorten
from trypact_shop.participants.member.tables import member, points_log
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import BATCH_DELAY_S, branch_of
from trypact_shop.runtime.process.failpoint import failpoint

NAME = "member"
# Delay in seconds before points are taken back that are not added yet.
UNKNOWN_RETRY_S = 0.5

# Built once, since building a statement costs more CPU than executing it.
_EARNED = select(points_log.c.order_id).where(
    points_log.c.order_id.in_(bindparam("order_ids", expanding=True))
)
_CREDIT = (
    update(member)
    .where(member.c.user_id == bindparam("user"))
    .values({name: member.c[name] + bindparam(f"more_{name}") for name in ("points", "growth")})
)


def participant(fence: Fence) -> Participant:
    """Return the participant with all its actions."""
    members = Participant(NAME, fence=fence, batch_delay=BATCH_DELAY_S, observer=failpoint())
    members.tcc(EXTEND, handler=Extend)
    members.tcc(SHORTEN, handler=Shorten)
    members.subscribe(topics.ORDER_PAID, request=AddPointsRequest, handler=add_points)
    members.subscribe(topics.ORDER_REFUNDED, request=TakePointsRequest, handler=take_points)
    return members


@batch_handler
def add_points(
    calls: Sequence[Call[AddPointsRequest]], connection: Connection
) -> list[Refuse | None]:
    """Add the points of orders; the first points create the member."""
    orders = [call.request.order_id for call in calls]
    earned = set(connection.scalars(_EARNED, {"order_ids": orders}))
    added: list[Call[AddPointsRequest]] = []
    results: list[Refuse | None] = []
    for call in calls:
        order_id = call.request.order_id
        if order_id in earned:
            results.append(Refuse("already_earned", f"order {order_id} has earned its points"))
        else:
            earned.add(order_id)
            added.append(call)
            results.append(None)
    if added:
        _credit(connection, [call.request for call in added])
        insert_all(
            connection, points_log, (asdict(each.request) | branch_of(each) for each in added)
        )
    return results


def take_points(call: Call[TakePointsRequest], connection: Connection) -> None:
    """Take back points of an order after a refund."""
    request = call.request
    if not request.points:
        return
    user_id = connection.scalar(
        select(points_log.c.user_id).where(
            points_log.c.order_id == request.order_id, points_log.c.refunded_version == 0
        )
    )
    if user_id is None:
        raise RetryLater(
            UNKNOWN_RETRY_S, f"the points of order {request.order_id} are not added yet"
        )
    less = -request.points
    taken = {"points": less, "growth": less} | branch_of(call)
    connection.execute(_CREDIT, {"user": user_id, "more_points": less, "more_growth": less})
    connection.execute(
        insert(points_log).values(
            order_id=request.order_id, user_id=user_id, refunded_version=request.version, **taken
        )
    )


def _credit(connection: Connection, added: list[AddPointsRequest]) -> None:
    """Add points to members, locked in the order of their ids."""
    points: Counter[int] = Counter()
    growth: Counter[int] = Counter()
    for request in added:
        points[request.user_id] += request.points
        growth[request.user_id] += request.growth
    users = sorted(points)
    new = ({"user_id": user, "points": 0, "growth": 0} for user in users)
    insert_all(connection, member, new, skip_existing=True)
    rows = [{"user": id_, "more_points": points[id_], "more_growth": growth[id_]} for id_ in users]
    connection.execute(_CREDIT, rows)
