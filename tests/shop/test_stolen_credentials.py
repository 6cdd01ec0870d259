"""Attacks the running shop with the credentials of each service in turn.

The duties are written here a second time, so that a wider right in `access.py` fails these tests.
"""

import sqlite3
import stat
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import grpc
import pytest
from trypact._shared.protocol.metadata import AUTHORIZATION, BEARER
from trypact.v1 import (
    access_pb2,
    access_pb2_grpc,
    admin_pb2,
    admin_pb2_grpc,
    initiator_pb2,
    initiator_pb2_grpc,
    registry_pb2,
    registry_pb2_grpc,
    transaction_pb2,
)
from trypact_shop.access import server_of
from trypact_shop.credentials import token_path
from trypact_shop.credentials.keys import METADATA_KEY, load_keys, with_key
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.flows.flow import Flow
from trypact_shop.runtime.process.endpoints import ENDPOINTS
from trypact_shop.v1 import (
    member_pb2,
    member_pb2_grpc,
    order_pb2,
    order_pb2_grpc,
)

from tests.support.shop.buyer import RECIPIENT, TIMEOUT, Buyer, Payer
from tests.support.shop.methods import all_methods

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]

VIEWERS = ("operator", "console", "prometheus")
TOPICS = ("order.created", "order.paid", "order.cancelled", "order.refunded")
SUBSCRIBERS = {"dispatch": TOPICS, "member": ("order.paid", "order.refunded")}
# The only service that may name an action or a topic. For all others, it is the order service.
INITIATORS = {
    name: service
    for names, service in {
        "payment.refund notification.send_refund": "payment",
        "warehouse.lock warehouse.deduct warehouse.unlock": "dispatch",
        "warehouse.put_back warehouse.ship": "dispatch",
        # Only the messages of a topic reach these.
        "member.add_points member.take_points": "",
        "dispatch.lock dispatch.deduct dispatch.unlock dispatch.put_back": "",
    }.items()
    for name in names.split()
}
# The owners of xids. All other flows belong to the order service.
OWNERS = {"order": "order", "payment.refund": "payment", "dispatch": "dispatch"}
CALLS = {
    "order": "GetCoupon GetGoods GetShops GetUser",
    "payment": "GetOrder PayOrder",
    "inventory": "ReleaseStock",
    "dispatch": "GetOrderStock GetShopOrders",
    "warehouse": "GetShopOrders ShipOrder",
    "checkout": "GetGoods ListAddresses PriceOrder SubmitOrder",
    "notification": "ListAddresses",
}
NOT_FOR_THE_STOREFRONT = """
    Deposit IssueCoupon SaveShop RegisterOrderBusiness BlockBuyer SubmitOrder PriceOrder OpenPayment
    GetLocalStock GetOrderStock GetShopOrders GetUser GetCoupon
    PayOrder ReleaseStock PackShipment
"""
NOTE = "leave it with the neighbour"
DENIED, UNKNOWN = grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAUTHENTICATED


@dataclass(frozen=True)
class Victim:
    """A buyer with an order that the balance has paid."""

    buyer: Buyer
    order: order_pb2.Order

    def rows(self) -> list[tuple[Any, ...]]:
        """Return the rows of all databases that have the buyer, the order or its goods."""
        buyer, found = self.buyer, []
        ids = {"user_id": buyer.user_id, "buyer_user_id": buyer.user_id, "sku_id": buyer.sku_id}
        ids |= {"order_id": self.order.order_id}
        for path in sorted(buyer.cluster.children.folder.glob("*.db")):
            if path.stem not in ENDPOINTS:
                continue
            with closing(sqlite3.connect(path, timeout=TIMEOUT)) as database:
                columns = database.execute(
                    "SELECT t.name, c.name FROM sqlite_master t, pragma_table_info(t.name) c"
                    " WHERE t.type = 'table'"
                ).fetchall()
                for table, column in columns:
                    if column in ids:
                        query = f'SELECT * FROM "{table}" WHERE {column} = ?'
                        found += [(table, *row) for row in database.execute(query, [ids[column]])]
        return found


@pytest.fixture(scope="module")
def victim(cluster: ShopCluster) -> Victim:
    buyer = Buyer(cluster)
    buyer.save_address()
    order = buyer.submit_until_answered(buyer.request(recipient=RECIPIENT, buyer_comment=NOTE))
    assert order.status == order_pb2.ORDER_STATUS_PAID
    buyer.wait_for_local_stock((0, 2, 0))

    def is_closed() -> bool:
        return not cluster.transactions("list", "--open", "--label", f"order={order.order_id}")

    wait_for("the order's transaction is closed", is_closed, TIMEOUT)
    return Victim(buyer, order)


@pytest.fixture
def unchanged(victim: Victim) -> Iterator[None]:
    """Fails if the test changes a row of the victim."""
    before = victim.rows()
    assert {"account", "orders", "stock", "coupon", "shipment"} <= {row[0] for row in before}
    yield
    assert victim.rows() == before


def status_of(method: Any, request: Any, metadata: Any) -> grpc.StatusCode:
    try:
        method(request, timeout=TIMEOUT, metadata=metadata)
    except grpc.RpcError as error:
        return error.code()
    return grpc.StatusCode.OK


def token_of(cluster: ShopCluster, name: str) -> str:
    return token_path(cluster.children.credentials, name).read_text()


def bearer(token: str) -> tuple[tuple[str, str]]:
    return ((AUTHORIZATION, BEARER + token),)


Attack = tuple[str, Any, Any]


def branch_attacks(channel: grpc.Channel, thief: str, actions: list[str]) -> Iterator[Attack]:
    """Name the actions and the topics of others, in one request and interactively."""
    stub = initiator_pb2_grpc.TransactionServiceStub(channel)
    begin = initiator_pb2.Begin(xid="x", name="attack")
    for name in (*actions, *TOPICS):
        if thief != INITIATORS.get(name, "order"):
            target = {"topic" if name in TOPICS else "action": name}
            kind = "MESSAGE" if name in TOPICS else "TCC"
            branch = transaction_pb2.Branch(id="b", kind=f"BRANCH_KIND_{kind}", **target)
            request = initiator_pb2.ExecuteRequest(begin=begin, branches=[branch])
            yield f"name {name}", stub.Execute, request
            if name not in TOPICS:
                one = initiator_pb2.TransactionServiceTryRequest(
                    begin=begin, branch=branch, xid="x"
                )
                yield f"try {name}", stub.Try, one


def xid_attacks(channel: grpc.Channel, thief: str, victim: Victim) -> Iterator[Attack]:
    """Take the future xids of others, and read, resend and decide the victim's transaction."""
    stub, xid = initiator_pb2_grpc.TransactionServiceStub(channel), victim.order.xid
    for flow in {*OWNERS, *(each.name for each in Flow.__subclasses__())}:
        if OWNERS.get(flow, "order") != thief:
            future = f"{flow}-999-{thief}"
            yield (
                f"begin {future}",
                stub.Begin,
                initiator_pb2.BeginRequest(begin={"xid": future, "name": flow}),
            )
            cancel = initiator_pb2.GetDecisionRequest(xid=f"{future}-2", cancel_if_unknown=True)
            yield f"cancel {future}", stub.GetDecision, cancel
    if thief == "order":
        return
    for method in ("Get", "Wait", "Commit", "Rollback"):
        yield method, getattr(stub, method), getattr(initiator_pb2, f"{method}Request")(xid=xid)
    yield "repeat", stub.Begin, initiator_pb2.BeginRequest(begin={"xid": xid, "name": "x"})
    if thief in ("payment", "checkout", "warehouse", "supplier"):
        yield "decision", stub.GetDecision, initiator_pb2.GetDecisionRequest(xid=xid)


def registry_attacks(channel: grpc.Channel, thief: str) -> Iterator[Attack]:
    """Receive the calls of other participants and the messages of other topics; call a page."""
    stub = registry_pb2_grpc.RegistryServiceStub(channel)
    topics = [topic for topic in TOPICS if topic not in SUBSCRIBERS.get(thief, ())]
    others = [(name, []) for name in ENDPOINTS if name != thief]
    for participant, subscribed in (*others, *((thief, [topic]) for topic in topics)):
        action = registry_pb2.Action(verb="spy", kinds=["BRANCH_KIND_MESSAGE"], topics=subscribed)
        request = registry_pb2.RegisterRequest(
            participant=participant, instance="spy", endpoint="127.0.0.1:1", actions=[action]
        )
        yield f"register {participant} {subscribed}", stub.Register, request
        added = registry_pb2.AddParticipantRequest(
            participant=participant, url="http://127.0.0.1:1/trypact", actions=[action]
        )
        yield f"add {participant} {subscribed}", stub.AddParticipant, added
    # The coordinator's ping of this URL would pay a trade.
    cashier = registry_pb2.AddParticipantRequest(
        participant=thief,
        url="http://127.0.0.1:1/cashier/1_1",
        actions=[registry_pb2.Action(verb="pay", kinds=["BRANCH_KIND_TCC"])],
    )
    yield "add the cashier", stub.AddParticipant, cashier


def admin_attacks(channel: grpc.Channel, thief: str, victim: Victim) -> Iterator[Attack]:
    admin, xid = admin_pb2_grpc.AdminServiceStub(channel), victim.order.xid
    token = access_pb2.CreateTokenRequest(name="attack", scopes=["initiator"])
    yield "create a token", access_pb2_grpc.AccessServiceStub(channel).CreateToken, token
    if thief != "operator":
        yield "decide", admin.DecideTransaction, admin_pb2.DecideTransactionRequest(xid=xid)
    if thief not in VIEWERS:
        yield "show", admin.ShowTransaction, admin_pb2.ShowTransactionRequest(xid=xid)
        yield "list", admin.ListTransactions, admin_pb2.ListTransactionsRequest()


@pytest.mark.one_case
@pytest.mark.usefixtures("unchanged")
@pytest.mark.parametrize("thief", [*ENDPOINTS, *VIEWERS])
def test_coordinator_denies_a_token_everything_beyond_its_duties(
    cluster: ShopCluster, victim: Victim, thief: str
) -> None:
    with grpc.insecure_channel(cluster.server) as channel:
        listed = registry_pb2_grpc.RegistryServiceStub(channel).ListParticipants(
            registry_pb2.ListParticipantsRequest(), TIMEOUT, bearer(cluster.admin_token)
        )
        actions = [f"{p.name}.{a.verb}" for p in listed.participants for a in p.actions]
        assert {"balance.refund", "payment.refund_order", *INITIATORS} <= {*actions, *TOPICS}
        attacks = (
            *branch_attacks(channel, thief, actions),
            *xid_attacks(channel, thief, victim),
            *registry_attacks(channel, thief),
            *admin_attacks(channel, thief, victim),
        )
        token = bearer(token_of(cluster, thief))
        statuses = {what: status_of(method, request, token) for what, method, request in attacks}

    assert {what: status for what, status in statuses.items() if status is not DENIED} == {}


def test_coordinator_shows_payloads_only_to_the_operator(
    cluster: ShopCluster, victim: Victim
) -> None:
    request = admin_pb2.ShowTransactionRequest(xid=victim.order.xid)
    with grpc.insecure_channel(cluster.server) as channel:
        show = admin_pb2_grpc.AdminServiceStub(channel).ShowTransaction
        assert status_of(show, request, ()) is UNKNOWN
        for name in VIEWERS:
            shown = str(show(request, TIMEOUT, bearer(token_of(cluster, name))))
            assert ("order.create" in shown, NOTE in shown) == (True, False)

        request.include_payloads = True
        assert NOTE in str(show(request, TIMEOUT, bearer(token_of(cluster, "operator"))))
        for name in ("console", "prometheus"):
            assert status_of(show, request, bearer(token_of(cluster, name))) is DENIED


@pytest.fixture(scope="module")
def channels(cluster: ShopCluster) -> Iterator[dict[str, grpc.Channel]]:
    """Channels to the services, without any key."""
    opened = {name: grpc.insecure_channel(at) for name, at in cluster.endpoints.items()}
    yield opened
    for channel in opened.values():
        channel.close()


def is_duty(thief: str, method: str) -> bool:
    name = method.partition(".")[2]
    if thief == "storefront":
        return name not in NOT_FOR_THE_STOREFRONT.split()
    return thief == "operator" or name in CALLS.get(thief, "").split()


@pytest.mark.one_case
@pytest.mark.usefixtures("unchanged")
@pytest.mark.parametrize("thief", [*ENDPOINTS, "storefront", *VIEWERS])
def test_services_deny_a_key_everything_beyond_its_duties(
    cluster: ShopCluster, channels: dict[str, grpc.Channel], thief: str
) -> None:
    """A key at the wrong server is also the attack of a server that replays the key of a caller."""
    own, wrong = load_keys(thief, cluster.children.credentials), {}
    token = "" if thief == "storefront" else token_of(cluster, thief)
    for name, path in all_methods().items():
        server = server_of(name)
        method = channels[server].unary_unary(path)
        attempts = [(key, UNKNOWN) for at, key in own.sends.items() if at != server]
        attempts += [(key, UNKNOWN) for key in (token, *list(own.accepts)[:1])]
        if server in own.sends and not is_duty(thief, name):
            attempts.append((own.sends[server], DENIED))
        for key, expected in attempts:
            status = status_of(method, b"", ((METADATA_KEY, key), *bearer(token)))
            if status is not expected:
                wrong[name] = status

    assert wrong == {}


def test_services_return_only_the_fields_that_a_caller_needs(
    cluster: ShopCluster, channels: dict[str, grpc.Channel], victim: Victim
) -> None:
    def channel(caller: str, server: str) -> Any:
        return with_key(channels[server], load_keys(caller, cluster.children.credentials), server)

    query = order_pb2.GetOrderRequest(order_id=victim.order.order_id)
    of_payment, of_storefront = (
        order_pb2_grpc.OrderServiceStub(channel(caller, "order")).GetOrder(query, TIMEOUT).order
        for caller in ("payment", "storefront")
    )
    members = member_pb2_grpc.MemberServiceStub(channel("notification", "member"))
    request = member_pb2.ListAddressesRequest(user_id=victim.buyer.user_id)

    assert [NOTE in str(each) for each in (of_payment, of_storefront)] == [False, True]
    assert (of_payment.status, list(of_payment.shops)) == (order_pb2.ORDER_STATUS_PAID, [])
    assert list(members.ListAddresses(request, TIMEOUT).addresses) == [
        member_pb2.Address(recipient={"mobile": RECIPIENT["mobile"]})
    ]


@pytest.mark.one_case
@pytest.mark.parametrize("chosen", [{"role": "ROLE_PLATFORM"}, {"user_id": 19_999}])
def test_member_service_lets_the_storefront_create_only_new_buyers(
    cluster: ShopCluster, channels: dict[str, grpc.Channel], chosen: dict[str, Any]
) -> None:
    keys = load_keys("storefront", cluster.children.credentials)
    stub = member_pb2_grpc.MemberServiceStub(with_key(channels["member"], keys, "member"))
    request = member_pb2.RegisterRequest(name="intruder", password="long enough", **chosen)

    assert status_of(stub.Register, request, ()) is DENIED


def orders_as(cluster: ShopCluster, channels: dict[str, grpc.Channel], thief: str) -> Any:
    keys = load_keys(thief, cluster.children.credentials)
    return order_pb2_grpc.OrderServiceStub(with_key(channels["order"], keys, "order"))


def test_order_service_checks_each_report_against_the_order(
    cluster: ShopCluster, channels: dict[str, grpc.Channel]
) -> None:
    """Each service sends the one report that it may send, but a false one."""
    payer = Payer(cluster)
    payer.wait_for_local_stock((2, 0, 0))
    order_id = payer.order_id
    order = cluster.order.GetOrder(order_pb2.GetOrderRequest(order_id=order_id), TIMEOUT).order
    inventory, payment, warehouse = (
        orders_as(cluster, channels, name) for name in ("inventory", "payment", "warehouse")
    )

    def pay(pay_id: int, amount_cents: int, price_cents: int) -> str:
        request = order_pb2.PayOrderRequest(
            order_id=order_id, pay_id=pay_id, amount_cents=amount_cents, price_cents=price_cents
        )
        return str(payment.PayOrder(request, TIMEOUT).refusal.code)

    def ship() -> str:
        request = order_pb2.ShipOrderRequest(
            shop_order_id=order.shops[0].order_id, express_company="SF", parcel_number="SF1"
        )
        return str(warehouse.ShipOrder(request, TIMEOUT).refusal.code)

    release = order_pb2.ReleaseStockRequest(order_id=order_id)
    assert not inventory.ReleaseStock(release, TIMEOUT).released
    assert pay(1, 1, order.price_cents) == "wrong_amount"
    # The points are calculated from the price.
    assert pay(2, order.pay_amount_cents, 1_000_000) == "repriced"
    assert ship() == "illegal_ship"
    assert (payer.stock(), payer.local_stock()) == ((8, 2, 0), (2, 0, 0))

    assert not payer.cancel().HasField("refusal")
    assert pay(3, order.pay_amount_cents, order.price_cents) == "illegal_pay"
    assert ship() == "illegal_ship"
    assert payer.holds_nothing()


def test_credentials_are_private_and_in_one_file_each(cluster: ShopCluster) -> None:
    folder = cluster.children.credentials
    files = [path for path in folder.rglob("*") if path.is_file()]
    secrets = [path.read_text() for path in files if path.name == "token"]
    secrets += [key for at in folder.iterdir() for key in load_keys(at.name, folder).sends.values()]
    stored = "".join(map(Path.read_text, files))
    logs = "".join(map(Path.read_text, cluster.children.logs.iterdir()))

    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert {stored.count(secret) for secret in secrets} == {1}
    assert cluster.admin_token not in stored
    assert not any(secret in logs for secret in (*secrets, cluster.admin_token))
