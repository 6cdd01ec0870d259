"""MemberService: accounts, addresses, points and spending."""

from sqlalchemy import case, func, select

from trypact_shop.access import OPERATOR
from trypact_shop.contracts.errors import Conflict, Forbidden, NotFound
from trypact_shop.participants.member import accounts, addresses, spending
from trypact_shop.participants.member.tables import member, points_log, users
from trypact_shop.runtime.calls.callers import Role, current
from trypact_shop.runtime.calls.rpc import from_row, threaded
from trypact_shop.runtime.persistence.database import SqlServicer
from trypact_shop.v1 import member_pb2, member_pb2_grpc

_ROLES = {
    Role.BUYER: member_pb2.ROLE_BUYER,
    Role.SELLER: member_pb2.ROLE_SELLER,
    Role.PLATFORM: member_pb2.ROLE_PLATFORM,
}


class MemberService(SqlServicer, member_pb2_grpc.MemberServiceServicer):
    """Serves proto/trypact_shop/v1/member.proto."""

    @threaded
    def Register(self, request: member_pb2.RegisterRequest) -> member_pb2.RegisterResponse:
        """Create an account. Only the operator may choose its role and its id."""
        role = next((own for own, wire in _ROLES.items() if wire == request.role), Role.BUYER)
        if (role is not Role.BUYER or request.user_id) and current().sender != OPERATOR:
            raise Forbidden("only the operator may choose the role or the id of an account")
        account = accounts.register(
            self._engine, request.name, request.password, request.user_id, role, request.shop_ids
        )
        if request.role and (account.role, set(account.shop_ids)) != (role, set(request.shop_ids)):
            raise Conflict(f"the account {request.name!r} exists with another role or other shops")
        return member_pb2.RegisterResponse(
            user_id=account.user_id, role=_ROLES[account.role], shop_ids=account.shop_ids
        )

    @threaded
    def SignIn(self, request: member_pb2.SignInRequest) -> member_pb2.SignInResponse:
        """Check a password."""
        account = accounts.sign_in(self._reading, request.name, request.password)
        return member_pb2.SignInResponse(
            user_id=account.user_id, role=_ROLES[account.role], shop_ids=account.shop_ids
        )

    @threaded
    def GetUser(self, request: member_pb2.GetUserRequest) -> member_pb2.GetUserResponse:
        """Return the name of a user."""
        rows = self._rows(select(users.c.name).where(users.c.user_id == request.user_id))
        if not rows:
            raise NotFound(f"there is no user {request.user_id}")
        return member_pb2.GetUserResponse(name=rows[0].name)

    @threaded
    def SaveAddress(self, request: member_pb2.SaveAddressRequest) -> member_pb2.SaveAddressResponse:
        """Create or change an address."""
        with self._engine.begin() as connection:
            address_id = addresses.save(connection, request.address)
        return member_pb2.SaveAddressResponse(address_id=address_id)

    @threaded
    def DeleteAddress(
        self, request: member_pb2.DeleteAddressRequest
    ) -> member_pb2.DeleteAddressResponse:
        """Delete an address."""
        with self._engine.begin() as connection:
            addresses.remove(connection, request.user_id, request.address_id)
        return member_pb2.DeleteAddressResponse()

    @threaded
    def ListAddresses(
        self, request: member_pb2.ListAddressesRequest
    ) -> member_pb2.ListAddressesResponse:
        """Return the addresses of a user."""
        with self._reading.connect() as connection:
            found = addresses.of_user(connection, request.user_id)
        return member_pb2.ListAddressesResponse(addresses=found)

    @threaded
    def GetSpending(self, request: member_pb2.GetSpendingRequest) -> member_pb2.GetSpendingResponse:
        """Return the number and the amount of paid orders."""
        with self._reading.connect() as connection:
            return spending.of_user(connection, request.user_id)

    @threaded
    def ListPoints(self, request: member_pb2.ListPointsRequest) -> member_pb2.ListPointsResponse:
        """Return the points that an order of a user has earned and lost."""
        query = select(points_log).where(
            points_log.c.order_id == request.order_id, points_log.c.user_id == request.user_id
        )
        rows = self._rows(query.order_by(points_log.c.refunded_version))
        changes = [from_row(member_pb2.PointsChange, row) for row in rows]
        return member_pb2.ListPointsResponse(changes=changes)

    @threaded
    def GetPointsTotals(
        self, request: member_pb2.GetPointsTotalsRequest
    ) -> member_pb2.GetPointsTotalsResponse:
        """Return the points according to the log and to the members' rows."""
        logged = select(
            func.count(case((points_log.c.refunded_version == 0, 1))).label("added"),
            func.count(points_log.c.order_id.distinct()).label("orders"),
            func.coalesce(func.sum(points_log.c.points), 0).label("points"),
        ).select_from(points_log)
        held = select(func.coalesce(func.sum(member.c.points), 0))
        if request.user_id:
            logged = logged.where(points_log.c.user_id == request.user_id)
            held = held.where(member.c.user_id == request.user_id)
        with self._reading.connect() as connection:
            log = connection.execute(logged).one()
            points = connection.scalar(held)
        return member_pb2.GetPointsTotalsResponse(
            deliveries=log.added,
            orders=log.orders,
            points_logged=int(log.points),
            points=int(points or 0),
        )
