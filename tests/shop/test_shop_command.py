"""`trypact shop ...` with and without a running shop."""

import io
import json
import os
import shlex
import shutil
import signal
import socket
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import httpx
import psycopg
import pytest
from trypact import SyncClient
from trypact.errors import Unauthenticated
from trypact_coordinator.cli.main import main
from trypact_shop import seed
from trypact_shop.access import OPERATOR, methods_of
from trypact_shop.cli import processes
from trypact_shop.cli.errors import CONFLICT
from trypact_shop.credentials.tokens import TokenIssuer
from trypact_shop.demo.cluster import LISTENERS, ShopCluster, wait_for
from trypact_shop.demo.ports import Ports
from trypact_shop.demo.processes import Child, Children, find_trypact
from trypact_shop.runtime.process.endpoints import (
    ENDPOINTS,
    STOREFRONT_VARIABLE,
    environment_variable,
)
from trypact_shop.v1 import order_pb2, payment_pb2

from tests.support.shop.buyer import TIMEOUT, USER_IDS, Buyer
from tests.support.shop.deployments import create_database
from tests.support.shop.keys import credentials
from tests.support.waiting import SECONDS_MAX

Run = Callable[..., tuple[int, str, str]]
Call = Callable[..., Any]


pytestmark = [pytest.mark.processes, pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)]


@pytest.fixture
def run(
    cluster: ShopCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Run:
    """Runs `trypact shop WORDS`, with a dict as JSON; returns the exit code, stdout and stderr."""
    for variable, endpoint in cluster.environment().items():
        monkeypatch.setenv(variable, endpoint)

    def run_it(*words: object) -> tuple[int, str, str]:
        texts = [json.dumps(word) if isinstance(word, dict) else str(word) for word in words]
        code = main(["shop", *texts])
        expected = capsys.readouterr()
        assert "Traceback" not in expected.out + expected.err
        return code, expected.out, expected.err

    return run_it


@pytest.fixture
def call(run: Run) -> Call:
    """Runs `trypact shop call`, which must succeed; returns the response."""

    def call_it(method: str, **fields: object) -> Any:
        code, out, err = run("call", method, fields)
        assert code == 0, err
        return json.loads(out)

    return call_it


@pytest.fixture
def buyer(cluster: ShopCluster) -> Buyer:
    return Buyer(cluster)


def test_shop_command_places_shows_and_lists_orders(buyer: Buyer, run: Run, call: Call) -> None:
    code, out, _ = run(
        "place", f"{buyer.sku_id}:2", "--buyer", buyer.user_id, "--coupon", buyer.coupon_id
    )
    assert code == 0
    assert "shops 16.00 - coupon 5.00 = price 11.00" in out
    assert "price 11.00 + shipping 0.00 - coins 0.00 - balance 11.00 = to pay 0.00" in out
    order = call("order.GetOrder", order_id=int(out.split()[1]))["order"]
    assert (order["status"], order["price_cents"]) == ("ORDER_STATUS_PAID", 1_100)
    (listed,) = call("order.ListOrders", buyer_user_id=buyer.user_id)["orders"]
    assert listed["order_id"] == order["order_id"]


@pytest.mark.soak
def test_shop_command_prints_json(buyer: Buyer, run: Run, call: Call) -> None:
    words = ("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "1.00")
    texts = ("--ship-to", "Ada Chen", "138 0000 0001", "Harbour Road 12", "--note", "Ring twice")
    words += (*texts, "--request-id", f"json-{buyer.number}")
    assert "ship to Ada Chen, 138 0000 0001, Harbour Road 12\nnote: Ring twice\n" in run(*words)[1]
    code, out, _ = run(*words, "-o", "json")
    order = json.loads(out)
    assert code == 0
    assert order["expire_time_s"] >= order["create_time_s"] + 1_799
    assert (order["recipient"]["name"], order["buyer_comment"]) == ("Ada Chen", "Ring twice")
    assert order["status"] == "ORDER_STATUS_CREATED"
    assert (order["price_cents"], order["money_paid_cents"]) == (800, 100)
    (stock,) = call("inventory.GetStock", sku_ids=[buyer.sku_id])["stocks"]
    assert (stock["available"], stock["reserved"], stock["total"]) == (9, 1, 10)
    (account,) = call("balance.ListAccounts", user_ids=[buyer.user_id])["accounts"]
    assert account["money_spent_cents"] == 100
    coupons = call("coupon.ListCoupons", user_id=buyer.user_id)["coupons"]
    assert coupons[0]["state"] == "COUPON_STATE_FREE"


@pytest.mark.soak
def test_call_lists_and_reaches_each_method_of_the_operator(run: Run) -> None:
    listed = dict(line.split(maxsplit=1) for line in run("call")[1].splitlines()[1:])
    assert len(listed) == len(methods_of(OPERATOR))
    assert listed["order.CancelOrder"] == "{order_id, reason}"
    assert "lines: [{sku_id, quantity}], coupon_ids: []" in listed["order.SubmitOrder"]
    assert "role: ROLE_BUYER | ROLE_SELLER |" in listed["member.Register"]
    for method in listed.keys() - {"payment.Reconcile"}:
        code, _, err = run("call", method)
        # The service answers an empty request, or rejects one of its values.
        assert code in (0, 2, 4), err
        assert "was not called" not in err


@pytest.mark.soak
def test_call_ships_an_order_by_packing_its_parcel(buyer: Buyer, call: Call) -> None:
    order_id = buyer.submit(buyer.request()).order_id
    query = {"order_id": order_id, "state": "SHIPMENT_STATE_OPEN"}
    (parcel,) = wait_for(
        "the parcel is open", lambda: call("warehouse.ListShipments", **query)["shipments"], TIMEOUT
    )

    call("warehouse.PackShipment", shipment_id=parcel["shipment_id"], parcel_number="SF1")

    def shop_order() -> Any:
        return call("order.GetOrder", order_id=order_id)["order"]["shops"][0]

    wait_for("it is shipped", lambda: shop_order()["status"] == "ORDER_STATUS_SHIPPED", TIMEOUT)
    assert shop_order()["parcel"]["parcel_number"] == "SF1"


@pytest.mark.soak
def test_call_fails_when_its_order_is_refused(buyer: Buyer, run: Run, call: Call) -> None:
    request = {"buyer_user_id": buyer.user_id, "lines": [{"sku_id": buyer.sku_id, "quantity": 11}]}
    code, out, err = run("call", "order.SubmitOrder", request)
    assert (code, "inventory refused: out_of_stock" in err) == (1, True)
    # Reading a refused order is no failure.
    found = call("order.GetOrder", order_id=json.loads(out)["order"]["order_id"])
    assert found["order"]["refusal"]["code"] == "out_of_stock"


@pytest.mark.soak
def test_shop_command_explains_a_refused_order(buyer: Buyer, run: Run) -> None:
    code, out, err = run("place", f"{buyer.sku_id}:11", "--buyer", buyer.user_id)
    assert code == 1
    assert "refused by inventory: out_of_stock" in out
    what, why, todo = err.splitlines()
    assert what.startswith("error: order ")
    assert "inventory refused: out_of_stock: tea" in why
    assert todo.startswith("  fix: Order fewer pieces; `trypact shop call inventory.GetStock`")


@pytest.mark.soak
def test_shop_command_pays_and_cancels_orders(buyer: Buyer, run: Run, call: Call) -> None:
    numbers = []
    for _ in range(2):
        code, out, _ = run("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "3.00")
        assert code == 0
        assert "= to pay 5.00" in out
        numbers.append(out.split()[1])
    paid, cancelled = numbers
    out = run("pay", paid)[1]
    assert "  paid  " in out
    assert "= to pay 5.00 (paid)" in out
    answer = call("order.CancelOrder", order_id=cancelled, reason="ordered twice")
    assert answer["order"]["status"] == "ORDER_STATUS_CANCELLED"
    code, out, err = run("call", "order.CancelOrder", {"order_id": paid, "reason": "too late"})
    assert (code, json.loads(out)["order"]["status"]) == (1, "ORDER_STATUS_PAID")
    assert f"cause: order refused: illegal_cancel: order {paid} is paid" in err
    code, _, err = run("pay", cancelled)
    assert (code, len(err.splitlines())) == (1, 3)
    assert f"cause: order {cancelled} is CANCELLED; it must be CREATED" in err


@pytest.mark.soak
def test_shop_command_shows_the_snapshots_of_a_repriced_order(
    buyer: Buyer, run: Run, call: Call
) -> None:
    words = ("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "0.00", "-o", "json")
    number = json.loads(run(*words)[1])["shops"][0]["order_id"]
    change = order_pb2.RepriceOrderRequest(
        shop_order_id=number, shop_discount_cents=100, ship_expense_cents=250
    )
    buyer.cluster.order.RepriceOrder(change, timeout=TIMEOUT)
    order_id = call("order.GetOrder", order_id=number)["order"]["order_id"]

    snapshots = call("order.ListOrderSnapshots", order_id=order_id)["snapshots"]
    assert [each["order"]["pay_amount_cents"] for each in snapshots] == [800, 950]


@pytest.mark.soak
def test_shop_command_reports_a_refunded_payment(buyer: Buyer, run: Run) -> None:
    _, out, _ = run("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "3.00")
    order_id = out.split()[1]
    code, out, err = run("pay", order_id, "--callback", "amount")
    assert (code, "  created  " in out) == (1, True)
    assert f"cause: the payment was refused: order {order_id}" in err
    assert "  paid  " in run("pay", order_id, "--callback", "lost", "--gateway", "wechat")[1]
    query = payment_pb2.ListPaymentsRequest(order_id=int(order_id))
    payments = buyer.cluster.payment.ListPayments(query, timeout=TIMEOUT).payments
    assert [(each.gateway, each.paid_cents) for each in payments] == [
        ("alipay", 501),
        ("wechat", 500),
    ]


@pytest.mark.soak
def test_shop_command_is_idempotent_by_request_id(buyer: Buyer, run: Run) -> None:
    words = ("--buyer", buyer.user_id, "--request-id", f"mine-{buyer.number}", "-o", "json")
    first = run("place", buyer.sku_id, *words)
    assert first[0] == 0
    assert run("place", buyer.sku_id, *words) == first
    code, _, err = run("place", f"{buyer.sku_id}:2", *words)
    assert code == 5
    assert len(err.splitlines()) == 3


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("words", "code", "expected"),
    [
        (("call", "order.GetOrder", {"order_id": 17}), 4, "there is no order 17"),
        (("call", "order.GetOrder", {"order_id": 10**40}), 2, "out of range"),
        (("place", 123456, "--buyer", USER_IDS[0]), 4, "sku 123456"),
        (("place", 1, "--buyer", 654321), 4, "there is no user 654321"),
        (("place", "tea", "--buyer", 1), 2, "'tea' is neither SKU nor SKU:QUANTITY"),
        (("place", "1:2:3", "--buyer", 1), 2, "neither SKU nor SKU:QUANTITY"),
        (("place", f"1:{10**12}", "--buyer", 1), 2, "too large"),
        (("place", 1, "--buyer", 10**40), 2, "is not in the range"),
        (("place", 1, "--buyer", 1, "--balance", 800), 2, "'800' is not an amount in yuan with"),
        (("place", 1), 2, "--buyer"),
        (
            ("place", 1, "--buyer", 0),
            2,
            "buyer_user_id must be between 1 and 9007199254740991, got 0",
        ),
        (("place", 1, "--buyer", 1, "--request-id", "é"), 2, "visible ASCII"),
        (("call", "order.GetOrder", {"order": 17}), 2, 'no field named "order"'),
        (("call", "order.GetOrder", "17"), 2, "Pass a JSON object with {order_id}"),
        (("call", "order.GetOrder", "{"), 2, "Pass a JSON object with {order_id}"),
        (("call", "order.ListOrders", {"status": "paid"}), 2, "| ORDER_STATUS_PAID |"),
        (("call", "balance.Deposit", {"user_id": 1, "money_cents": 1.5}), 2, "integer: 1.5"),
        (("call", "order.PayOrder"), 2, "the operator has no such method"),
        (("sell",), 2, "No such command"),
    ],
)
def test_shop_command_prints_error_cause_and_fix(
    run: Run, words: tuple[object, ...], code: int, expected: str
) -> None:
    got, out, err = run(*words)
    assert got == code
    assert expected in err
    assert len(err.splitlines()) == 3
    assert out == ""


@pytest.mark.soak
def test_call_reads_the_account_of_a_seller_from_stdin(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    def register(*shop_ids: int) -> tuple[int, str, str]:
        seller = {"name": "new seller", "role": "ROLE_SELLER", "password": "long enough"}
        body = json.dumps(seller | {"shop_ids": shop_ids}).encode()
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(body)))
        return run("call", "member.Register", "-")

    code, _, err = register()
    expected = "shop_ids must list the shops of a seller, and be empty for other roles, got 0"
    assert (code, expected in err) == (2, True)
    code, out, _ = register(11)
    assert (code, json.loads(out)["shop_ids"]) == (0, [11])
    assert register(11) == (0, out, "")
    assert register(12)[0] == CONFLICT


@pytest.mark.soak
def test_call_accepts_only_a_complete_shop(call: Call, run: Run) -> None:
    cups = {"shop_id": 9001, "shop_name": "Cups", "ship_expense_cents": 0, "free_from_cents": 0}
    call("inventory.SaveShop", shop=cups | {"commission_bp": 250})
    code, _, err = run("call", "inventory.SaveShop", {"shop": cups})
    assert (code, "commission_bp" in err) == (2, True)
    (shop,) = call("inventory.GetShops", shop_ids=[9001])["shops"]
    call("inventory.SaveShop", shop=shop | {"shop_name": "Cups & Pots"})
    (shop,) = call("inventory.GetShops", shop_ids=[9001])["shops"]
    assert (shop["shop_name"], shop["commission_bp"]) == ("Cups & Pots", 250)


def test_deposit_is_added_once_for_each_request_id(buyer: Buyer, run: Run) -> None:
    def deposit(cents: int, **fields: str) -> tuple[int, str, str]:
        return run(
            "call", "balance.Deposit", {"user_id": buyer.user_id, "money_cents": cents} | fields
        )

    request_id = f"deposit-{buyer.number}".ljust(64, "x")
    for _ in range(2):
        assert deposit(500, request_id=request_id)[0] == 0
        generated = deposit(1)[2].removeprefix("request_id: ").strip()
        assert deposit(1, request_id=generated)[0] == 0

    code, _, err = deposit(600, request_id=request_id)
    assert (code, "already applied, with different values" in err) == (CONFLICT, True)
    for invalid in (request_id + "x", "", " ", "a\nb", "\udcff"):
        assert deposit(600, request_id=invalid)[0] == 2
    assert buyer.money() == (10_502, 0, 0)


@pytest.mark.soak
def test_add_stock_is_applied_once_for_each_request_id(buyer: Buyer, run: Run, call: Call) -> None:
    (goods,) = call("inventory.GetGoods", sku_ids=[buyer.sku_id])["goods"]

    def add(cents: int, quantity: int, request_id: str = f"stock-{buyer.number}") -> int:
        request = {"goods": goods | {"price_cents": cents}, "warehouse_id": 1, "quantity": quantity}
        return run("call", "inventory.AddStock", request | {"request_id": request_id})[0]

    assert add(700, 5) == 0
    assert add(600, 0, f"price-{buyer.number}") == 0

    assert add(700, 5) == 0
    assert add(700, 6) == add(100, 5) == CONFLICT

    buyer.wait_for_stock((15, 0, 0))
    assert call("inventory.GetGoods", sku_ids=[buyer.sku_id])["goods"][0]["price_cents"] == 600


@pytest.mark.soak
def test_deposit_without_a_response_shows_its_request_id(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(environment_variable("balance"), "127.0.0.1:1")
    _, _, err = run("call", "balance.Deposit", {"user_id": 1, "coins": 5, "request_id": "a b"})
    assert "retry it with the request id 'a b'" in err
    assert "request id" not in run("call", "balance.ListAccounts")[2]


def _goods(sku_id: int, name: str, cents: int) -> dict[str, object]:
    prices = {"price_cents": cents, "list_price_cents": cents}
    details = {"goods_desc": "", "image": "", "packing": "", "order_type": 1}
    return details | {"sku_id": sku_id, "shop_id": 1, "goods_name": name} | prices


@pytest.mark.soak
def test_shop_command_adds_stock_deposits_and_coupons(buyer: Buyer, run: Run, call: Call) -> None:
    number = 80_000 + buyer.number
    seed.register(buyer.cluster.channels["member"], seed.Buyer(number, 0, ()))
    call("inventory.AddStock", goods=_goods(number, "cup", 100), warehouse_id=1, quantity=5)
    call("balance.Deposit", user_id=number, money_cents=1_000, coins=5)
    coupon = {"coupon_id": number, "user_id": number, "coupon_price_cents": 30}
    call("coupon.IssueCoupon", **coupon)
    assert run("call", "coupon.IssueCoupon", coupon | {"coupon_price_cents": 31})[0] == CONFLICT
    code, _, err = run("call", "coupon.IssueCoupon", coupon | {"coupon_price_cents": 0})
    assert (code, "between 0.01 and 10000000000.00 yuan" in err) == (2, True)
    # It has expired on 2020-02-29.
    call(
        "coupon.IssueCoupon", **coupon | {"coupon_id": number + 1_000}, expire_time_s=1_582_934_400
    )
    code, _, err = run("place", f"{number}:5", "--buyer", number, "--coupon", number + 1_000)
    assert code == 1
    assert f"coupon_expired: coupon {number + 1_000} has expired" in err
    assert run("place", f"{number}:5", "--buyer", number, "--coupon", number)[0] == 0
    call("order.BlockBuyer", user_id=number, reason="enough")
    code, _, err = run("place", f"{number}:1", "--buyer", number)
    assert code == 1
    assert "refused" in err


@pytest.mark.soak
def test_shop_command_sells_goods_of_a_new_order_type(buyer: Buyer, run: Run, call: Call) -> None:
    def register(number: int, action: str = "supplier.recharge") -> tuple[int, str, str]:
        business = {"type": number, "name": "Top-up", "deliver": action, "is_final": True}
        business |= {"delivery": "DELIVERY_DIRECT", "extra_name": "Phone"}
        return run("call", "order.RegisterOrderBusiness", {"business": business})

    assert [register(number)[0] for number in (600, 1, 2**31)] == [0, 2, 2]
    names = {each["type"]: each["name"] for each in call("order.ListOrderBusinesses")["businesses"]}
    assert (names[1], names[600]) == ("Goods", "Top-up")
    code, _, err = register(601, "supplier.recharg")
    assert (code, "needs the action supplier.recharg" in err) == (1, True)
    sku_id = 81_000 + buyer.number
    goods = _goods(sku_id, "credit", 500) | {"order_type": 600}
    call("inventory.AddStock", goods=goods, warehouse_id=1)

    code, _, err = run("place", sku_id, "--buyer", buyer.user_id)
    assert (code, "extra is required for this order type (Phone)" in err) == (2, True)
    extra = ("--buyer", buyer.user_id, "--extra", "13800000001")
    code, _, err = run("place", sku_id, buyer.sku_id, *extra)
    assert (code, "credit cannot be ordered together with tea" in err) == (2, True)
    code, out, _ = run("place", sku_id, *extra)
    assert (code, "  received  " in out, "Top-up  13800000001" in out) == (0, True, True)


@pytest.mark.soak
def test_shop_command_reconciles_payments(buyer: Buyer, run: Run, call: Call) -> None:
    _, out, _ = run("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "0.00")
    assert run("pay", out.split()[1])[0] == 0

    assert call("payment.Reconcile") == {"differences": []}

    change = "UPDATE pay_flow SET amount_cents = amount_cents + ? WHERE pay_id = ?"
    (payment,) = call("payment.ListPayments", order_id=out.split()[1])["payments"]
    file = buyer.cluster.children.folder / "payment.db"
    with closing(sqlite3.connect(file, timeout=TIMEOUT, isolation_level=None)) as database:
        database.execute(change, (1, payment["pay_id"]))
        code, out, _ = run("call", "payment.Reconcile")
        database.execute(change, (-1, payment["pay_id"]))
    assert (code, [each["repaired"] for each in json.loads(out)["differences"]]) == (1, [False])


@pytest.mark.soak
def test_shop_seed_creates_buyable_goods(run: Run) -> None:
    assert run("seed", "--buyers", 2)[0] == 0
    code, _, err = run("seed", "--buyers", 2, "--password", "not public")
    assert (code, "buyer1" in err) == (CONFLICT, True), "buyer1 has the public password"
    assert run("place", "1002:2", 1003, "--buyer", 1, "--coupon", 101, "--interactive")[0] == 0


@pytest.mark.soak
def test_shop_command_reports_unavailable_services(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ENDPOINTS:
        monkeypatch.setenv(environment_variable(name), "127.0.0.1:1")
    for words in (("call", "order.ListOrders"), ("place", 1, "--buyer", 1), ("pay", 1), ("seed",)):
        code, out, err = run(*words)
        assert (code, out) == (1, "")
        assert len(err.splitlines()) == 3
        assert "does not respond at 127.0.0.1:1" in err
        assert "trypact shop up" in err


@pytest.mark.soak
def test_shop_up_reports_a_missing_coordinator(run: Run, tmp_path: Path) -> None:
    words = ("up", "--coordinator", "127.0.0.1:1", "--data", tmp_path / "data")
    code, out, err = run(*words)
    assert (code, out) == (1, "")
    assert len(err.splitlines()) == 3
    assert "the coordinator at 127.0.0.1:1 does not answer" in err
    assert not (tmp_path / "data").exists()


@pytest.mark.soak
@pytest.mark.parametrize(
    ("variable", "service"), [(STOREFRONT_VARIABLE, "storefront"), ("TRYPACT_SHOP_ORDER", "order")]
)
def test_shop_up_names_the_service_whose_address_is_in_use(
    cluster: ShopCluster,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    variable: str,
    service: str,
) -> None:
    for each in LISTENERS:
        monkeypatch.setenv(each, "127.0.0.1:0")
    with socket.create_server(("127.0.0.1", 0)) as other:
        address = f"127.0.0.1:{other.getsockname()[1]}"
        monkeypatch.setenv(variable, address)
        words = ("up", "--coordinator", cluster.coordinator.endpoint, "--data", tmp_path / "data")
        code, _, err = run(*words)
    assert (code, len(err.splitlines())) == (1, 3)
    assert f"cause: another process listens at {address}, the address of {service}" in err
    assert f"{variable}=127.0.0.1:PORT" in err
    assert not (tmp_path / "data").exists()


@pytest.mark.soak
def test_shop_commands_lead_a_return_through_its_review(
    run: Run, cluster: ShopCluster, buyer: Buyer, call: Call
) -> None:
    order = buyer.submit(buyer.request())
    shop_order_id = order.shops[0].order_id
    ship = order_pb2.ShipOrderRequest(
        shop_order_id=shop_order_id, express_company="SF", parcel_number="SF1"
    )
    cluster.order.ShipOrder(ship, timeout=TIMEOUT)
    applied = call(
        "return.ApplyForReturn", shop_order_id=shop_order_id, reason="RETURN_REASON_DAMAGED"
    )
    number = applied["return_request"]["return_id"]

    def answer(step: str, **fields: object) -> tuple[int, str, str]:
        return run("call", "return.ChangeReturn", {"return_id": number, "step": step} | fields)

    code, _, err = answer("RETURN_STEP_AGREE", is_unsellable=True)
    assert (code != 0, "this step writes no document" in err) == (True, True)
    answer("RETURN_STEP_AGREE")
    answer("RETURN_STEP_SEND_BACK", parcel={"express_company": "SF", "parcel_number": "SF2"})
    assert "RETURN_STATE_IN_REVIEW" in answer("RETURN_STEP_RECEIVE")[1]
    assert (buyer.stock(), buyer.money()) == ((8, 0, 0), (8_900, 0, 1_100))

    answer("RETURN_STEP_AGREE")

    listing = ("call", "return.ListReturns", {"order_id": order.order_id})
    wait_for("the return is refunded", lambda: "RETURN_STATE_REFUNDED" in run(*listing)[1], 60)
    buyer.wait_for_stock((10, 0, 0))
    wait_for("the money is back", lambda: buyer.money() == (10_000, 0, 0), TIMEOUT)


@pytest.mark.linux
@pytest.mark.soak
def test_shop_up_keeps_running_when_a_participant_ends(
    cluster: ShopCluster, tmp_path: Path
) -> None:
    trypact = cluster.coordinator.command[0]
    journal = f"sqlite:///{tmp_path / 'journal.db'}"
    coordinator = Child("c", [trypact, "serve", "--journal", journal], "127.0.0.1:0", tmp_path)
    coordinator.start()
    command = [trypact, "shop", "up", "--data", str(tmp_path / "data")]
    environment = dict.fromkeys(LISTENERS, "127.0.0.1:0")
    up = Child("up", [*command, "--coordinator", coordinator.endpoint], "", tmp_path)
    up.launch(environment)
    wait_for("the shop runs", lambda: "Ctrl-C stops all" in up.tail(), 90)
    assert "warning: the coordinator accepts callers without a token" in up.tail()
    assert "  kiln, harbour     ship orders and answer returns" in up.tail()
    # The last line repeats the addresses of the storefront and the gateway.
    assert up.tail(20).count("127.0.0.1:") == len(ENDPOINTS) + 2 * len(["storefront", "gateway"])
    pages = up.tail().splitlines()[-1].split()[1]
    assert "Continue as buyer1" in httpx.get(f"{pages}/sign-in", timeout=60).text

    os.kill(_process_of("serve\0coupon", str(tmp_path)), signal.SIGKILL)
    wait_for(
        "the exit is reported", lambda: "coupon was killed by signal 9" in up.tail(), SECONDS_MAX
    )
    (line,) = (line for line in up.tail().splitlines() if line.startswith("coupon was killed"))
    again = shlex.split(line.partition("; restart it with: ")[2])
    assert up.returncode is None
    start = next(i for i, word in enumerate(again) if not word.startswith("TRYPACT_"))
    coupon = Child("again", again[start:], "", tmp_path)
    coupon.start(dict(word.split("=", 1) for word in again[:start]))
    assert coupon.endpoint == again[-1]
    assert not coupon.endpoint.endswith(":0")
    coupon.stop()
    with SyncClient(coordinator.endpoint) as client:
        # The coordinator still needs no token, even for the xids of the shop.
        client.decision("order-17", cancel_if_unknown=True)

    up.stop()
    coordinator.stop()
    assert up.returncode == 0
    assert "stopping" in up.tail()


@pytest.mark.soak
def test_shop_credentials_restores_the_table_and_keeps_valid_secrets(
    run: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = tmp_path / "credentials"
    serve = [find_trypact(), "serve", "--journal", f"sqlite:///{tmp_path / 'journal.db'}"]
    with Children(tmp_path) as children:
        coordinator = children.add("coordinator", [*serve, "--admin-socket", "off"], "127.0.0.1:0")
        coordinator.start()
        words = "credentials", "--coordinator", coordinator.endpoint, "--require-tokens", "--folder"

        def files() -> dict[Path, str]:
            return {path: path.read_text() for path in folder.glob("*/*")}

        def token(*words: str) -> str:
            with monkeypatch.context() as patch:
                patch.setenv("TRYPACT_TOKEN_FILE", str(folder / "admin/token"))
                assert main(["token", *words, "--server", coordinator.endpoint]) == 0
            return capsys.readouterr().out

        assert run(*words, folder)[0] == 0
        first = files()
        code, _, err = run(*words, tmp_path / "other")
        assert (code, "a token that has the scope admin" in err) == (1, True)

        token("update", "shop-coupon", "--add-scope", "initiator:balance.*")
        code, _, err = run(*words, folder)
        reset = (
            "Reset the scopes of shop-coupon to those of access.py: removed initiator:balance.*."
        )
        assert (code, err.count("Reset"), reset in err) == (0, 1, True)
        assert files() == first
        assert "balance.*" not in token("list", "-o", "jsonl")

        shutil.rmtree(folder / "balance")
        assert run(*words, folder)[0] == 0
        assert {path.parent.name for path, text in files().items() if first[path] != text} == {
            "balance",
            "operator",
            "storefront",
        }
        monkeypatch.setenv("TRYPACT_TOKEN", first[folder / "balance/token"])
        with SyncClient(coordinator.endpoint) as client, pytest.raises(Unauthenticated):
            client.actions()
        monkeypatch.delenv("TRYPACT_TOKEN")

        token("revoke", "shop-coupon")
        code, _, err = run(*words, folder)
        assert (code, f"was revoked; delete {folder / 'coupon'} to" in err) == (1, True)
        shutil.rmtree(folder / "coupon")
        assert run(*words, folder)[0] == 0


@pytest.mark.soak
@pytest.mark.usefixtures("cluster")
def test_shop_up_requires_tokens_at_its_own_coordinator_only(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    class WithoutPages(Children):
        """The HTTP ports of `trypact dev` may be in use."""

        def add_coordinator(self, listen: str) -> Child:
            child = super().add_coordinator(listen)
            child.variables |= {"TRYPACT_HTTP_LISTEN": "off", "TRYPACT_CONSOLE_LISTEN": "off"}
            return child

    token = tmp_path / "credentials/operator/token"
    with closing(Ports(1)) as ports:
        address = f"127.0.0.1:{ports.numbers[0]}"
        tx_list = ["tx", "list", "--server", address]
        # Its second start follows another coordinator, in a terminal with the operator's token.
        for is_own in (True, False, True):
            with WithoutPages(tmp_path) as children, monkeypatch.context() as patch:
                if not is_own:
                    serve = [find_trypact(), "serve", "--journal", f"sqlite:///{tmp_path}/other.db"]
                    children.add("other", serve, address).start()
                patch.setenv("TRYPACT_TOKEN_FILE", str(token))
                note = processes._prepare_coordinator(children, address, is_own=is_own)
                assert (f"the journal {tmp_path}/journal.db" in capsys.readouterr().err) == is_own
                patch.delenv("TRYPACT_TOKEN_FILE")
                # Not as a file, because this process caches its previous content.
                patch.setenv("TRYPACT_TOKEN", token.read_text())
                assert main(tx_list) == 0
                patch.delenv("TRYPACT_TOKEN")
                assert (main(tx_list) != 0) == is_own, capsys.readouterr()
                assert (f"export TRYPACT_TOKEN_FILE={token}" if is_own else "warning: ") in note


@pytest.mark.soak
def test_shop_command_explains_missing_and_foreign_keys(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for folder, cause in ((tmp_path, "cannot be read"), (credentials(), "does not accept")):
        monkeypatch.setenv("TRYPACT_SHOP_CREDENTIALS", str(folder))
        code, _, err = run("call", "balance.ListAccounts")
        assert (code, cause in err, "TRYPACT_SHOP_CREDENTIALS" in err) == (1, True, True)


@pytest.mark.soak
def test_shop_up_rejects_one_database_for_all_participants(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRYPACT_SHOP_DATABASE", "postgresql:///shop")
    code, _, err = run("up", "--coordinator", "127.0.0.1:1")
    assert (code, "--database NAME=URL" in err) == (1, True)


@pytest.mark.usefixtures("cluster")
@pytest.mark.processes
@pytest.mark.postgres
@pytest.mark.linux
@pytest.mark.soak
def test_shop_up_starts_twice_with_its_settings_when_tokens_are_required(
    request: pytest.FixtureRequest, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    database, trypact = create_database(request, "postgresql"), find_trypact()
    environment = dict.fromkeys(LISTENERS, "127.0.0.1:0") | {"TRYPACT_SHOP_HTTPS": "1"}
    with Children(tmp_path) as children:
        serve = [trypact, "serve", "--journal", f"sqlite:///{tmp_path / 'journal.db'}"]
        coordinator = children.add("coordinator", serve, "127.0.0.1:0")
        by_socket = {"TRYPACT_ADMIN_SOCKET": str(tmp_path_factory.mktemp("a") / "a.sock")}
        coordinator.start(by_socket)
        with closing(TokenIssuer(coordinator.endpoint)) as issuer:
            admin_token = issuer.require_tokens()
        command = [trypact, "shop", "up", "--coordinator", coordinator.endpoint]
        command += ["--data", str(tmp_path / "data"), "--database", f"inventory={database}"]

        def start(name: str, admin: dict[str, str]) -> Child:
            up = children.add(name, command, "")
            up.launch(environment | admin)
            wait_for("the shop runs", lambda: "Ctrl-C stops all" in up.tail(), 90)
            return up

        start("first", by_socket).stop()
        output = start("second", {"TRYPACT_TOKEN": admin_token}).tail()
        for module in ("runtime.serve\0balance", "storefront", "runtime.serve\0member"):
            process = _process_of(f"trypact_shop.{module}", parent=_process_of(*command))
            assert admin_token not in Path(f"/proc/{process}/environ").read_text()
        page = httpx.get(f"{output.splitlines()[-1].split()[1]}/sign-in", timeout=60)

    assert "with the password" in output
    assert "goods stocked" not in output
    assert "Sample accounts" not in page.text
    assert "secure" in page.headers["set-cookie"]
    with psycopg.connect(database) as connection:
        assert connection.execute("SELECT count(*) FROM shop").fetchone() == (2,)


def _process_of(*words: str, parent: int = 0) -> int:
    """Find the process whose command line has these words in it."""
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            line = (folder / "cmdline").read_bytes().decode(errors="replace")
            if parent and f"\nPPid:\t{parent}\n" not in (folder / "status").read_text():
                continue
        except OSError:
            continue
        if all(word in line for word in words):
            return int(folder.name)
    raise AssertionError(f"no process runs {words}")
