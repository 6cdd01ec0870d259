"""`trypact shop ...` with and without a running shop."""

import json
import os
import shlex
import shutil
import signal
import socket
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import httpx
import psycopg
import pytest
from trypact import SyncClient
from trypact.errors import Unauthenticated
from trypact_coordinator.cli.main import main
from trypact_shop import seed
from trypact_shop.cli import processes
from trypact_shop.cli.errors import CONFLICT
from trypact_shop.credentials.tokens import TokenIssuer
from trypact_shop.demo.cluster import ShopCluster, wait_for
from trypact_shop.demo.ports import Ports
from trypact_shop.demo.processes import Child, Children, find_trypact
from trypact_shop.runtime.endpoints import (
    ENDPOINTS,
    PAYMENT_HTTP_VARIABLE,
    STOREFRONT_VARIABLE,
    environment_variable,
)
from trypact_shop.v1 import balance_pb2, inventory_pb2, order_pb2, payment_pb2

from tests.integration.shop.buyer import TIMEOUT, USER_IDS, Buyer
from tests.integration.shop.conftest import create_database
from tests.unit.shop.keys import credentials

# The variables with the addresses of `trypact shop up`.
LISTENS = (
    *map(environment_variable, ENDPOINTS),
    "TRYPACT_SHOP_GATEWAY_LISTEN",
    PAYMENT_HTTP_VARIABLE,
    STOREFRONT_VARIABLE,
)
Run = Callable[..., tuple[int, str, str]]


pytestmark = pytest.mark.parametrize("cluster", ["sqlite"], indirect=True)


@pytest.fixture
def run(
    cluster: ShopCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Run:
    """Runs `trypact shop WORDS`; returns the exit code, stdout and stderr."""
    for variable, endpoint in cluster.environment().items():
        monkeypatch.setenv(variable, endpoint)

    def run_it(*words: object) -> tuple[int, str, str]:
        code = main(["shop", *map(str, words)])
        expected = capsys.readouterr()
        assert "Traceback" not in expected.out + expected.err
        return code, expected.out, expected.err

    return run_it


@pytest.fixture
def buyer(cluster: ShopCluster) -> Buyer:
    return Buyer(cluster)


def test_shop_command_places_shows_and_lists_orders(buyer: Buyer, run: Run) -> None:
    code, out, _ = run(
        "place", f"{buyer.sku_id}:2", "--buyer", buyer.user_id, "--coupon", buyer.coupon_id
    )
    assert code == 0
    assert "shops 16.00 - coupon 5.00 = price 11.00" in out
    assert "price 11.00 + shipping 0.00 - coins 0.00 - balance 11.00 = to pay 0.00" in out
    order_id = out.split()[1]
    assert run("show", order_id) == (0, out, "")
    code, listed, _ = run("list", "--buyer", buyer.user_id)
    assert code == 0
    assert order_id in listed


def test_shop_command_prints_json(buyer: Buyer, run: Run) -> None:
    words = ("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "1.00", "-o", "json")
    texts = ("--ship-to", "Ada Chen", "138", "Harbour Road 12", "--note", "Ring twice")
    code, out, _ = run(*words, *texts, "--invoice", "Ada Ltd", "--client", "ios")
    order = json.loads(out)
    assert code == 0
    assert order["expire_time_s"] >= order["create_time_s"] + 1_799
    assert (order["recipient"]["name"], order["buyer_comment"]) == ("Ada Chen", "Ring twice")
    shown = run("show", order["order_id"])[1]
    assert "ship to Ada Chen, 138, Harbour Road 12\nnote: Ring twice\n" in shown
    assert "invoice to Ada Ltd\nplaced with ios\n" in shown
    number = order["shops"][0]["order_id"]
    notes = order_pb2.SellerNotes(tags=["gift"], external_id="ERP-9")
    change = order_pb2.SetSellerNotesRequest(shop_order_id=number, notes=notes)
    buyer.cluster.order.SetSellerNotes(change, timeout=TIMEOUT)
    assert "  seller's notes: gift | ERP-9\n" in run("show", number)[1]
    assert order["status"] == "created"
    assert (order["price_cents"], order["money_paid_cents"]) == (800, 100)
    code, out, _ = run("stock", buyer.sku_id, "-o", "json")
    (stock,) = json.loads(out)["stocks"]
    assert (stock["available"], stock["reserved"], stock["total"]) == (9, 1, 10)
    code, out, _ = run("accounts", buyer.user_id, "-o", "json")
    assert json.loads(out)["accounts"][0]["money_spent_cents"] == 100
    code, out, _ = run("coupons", "--owner", buyer.user_id, "-o", "json")
    assert json.loads(out)["coupons"][0]["state"] == "free"


def test_stock_command_shows_locked_pieces(buyer: Buyer, run: Run) -> None:
    run("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "1.00")
    buyer.wait_for_local_stock((1, 0, 0))
    code, out, _ = run("stock", buyer.sku_id, "--of-orders")
    assert code == 0
    assert [line.split() for line in out.splitlines() if str(buyer.sku_id) in line] == [
        [str(buyer.sku_id), "1", "1", "0", "0"]
    ]
    code, out, _ = run("stock", buyer.sku_id, "--of-orders", "-o", "json")
    assert json.loads(out)["stocks"][0]["locked"] == 1


def test_shop_command_explains_a_refused_order(buyer: Buyer, run: Run) -> None:
    code, out, err = run("place", f"{buyer.sku_id}:11", "--buyer", buyer.user_id)
    assert code == 1
    assert "refused by inventory: out_of_stock" in out
    what, why, todo = err.splitlines()
    assert what.startswith("error: order ")
    assert "inventory refused: out_of_stock: sku" in why
    assert todo == "  fix: Order fewer pieces; `trypact shop stock` shows what is left."


def test_shop_command_pays_and_cancels_orders(buyer: Buyer, run: Run) -> None:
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
    assert "  cancelled  " in run("cancel", cancelled)[1]
    code, out, err = run("cancel", paid)
    assert (code, "  paid  " in out) == (1, True)
    assert f"cause: order refused: illegal_cancel: order {paid} is PAID" in err
    code, _, err = run("pay", cancelled)
    assert (code, len(err.splitlines())) == (1, 3)
    assert f"cause: order {cancelled} is CANCELLED; allowed: CREATED" in err


def test_shop_command_shows_the_snapshots_of_a_repriced_order(buyer: Buyer, run: Run) -> None:
    words = ("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "0.00", "-o", "json")
    number = json.loads(run(*words)[1])["shops"][0]["order_id"]
    change = order_pb2.RepriceOrderRequest(
        shop_order_id=number, shop_discount_cents=100, ship_expense_cents=250
    )
    buyer.cluster.order.RepriceOrder(change, timeout=TIMEOUT)
    code, out, _ = run("show", number)
    assert (code, "- discount 1.00 = 7.00, shipping 2.50" in out) == (0, True)
    assert "= to pay 9.50" in out

    _, out, _ = run("show", out.split()[1], "--snapshots")
    assert [line.split()[0] for line in out.splitlines() if " md5 " in line] == ["version"] * 2
    assert [line.split()[-1] for line in out.splitlines() if "= to pay" in line] == ["8.00", "9.50"]


def test_shop_command_shows_the_parcel_of_a_shipped_order(buyer: Buyer, run: Run) -> None:
    _, out, _ = run("place", buyer.sku_id, "--buyer", buyer.user_id, "-o", "json")
    number = json.loads(out)["shops"][0]["order_id"]
    change = order_pb2.ShipOrderRequest(
        shop_order_id=number, express_company="SF Express", parcel_number="SF1"
    )
    buyer.cluster.order.ShipOrder(change, timeout=TIMEOUT)

    code, out, _ = run("show", number)
    assert (code, "  shipped  " in out, "  parcel SF1, SF Express" in out) == (0, True, True)


def test_shop_command_reports_a_refunded_payment(buyer: Buyer, run: Run) -> None:
    _, out, _ = run("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "3.00")
    order_id = out.split()[1]
    code, out, err = run("pay", order_id, "--callback", "amount")
    assert (code, "  created  " in out) == (1, True)
    assert f"cause: the payment was refused: wrong_amount: order {order_id}" in err
    assert "  paid  " in run("pay", order_id, "--callback", "lost", "--gateway", "wechat")[1]
    query = payment_pb2.ListPaymentsRequest(order_id=int(order_id))
    payments = buyer.cluster.payment.ListPayments(query, timeout=TIMEOUT).payments
    assert [(each.gateway, each.paid_cents) for each in payments] == [
        ("alipay", 501),
        ("wechat", 500),
    ]


def test_shop_command_is_idempotent_by_request_id(buyer: Buyer, run: Run) -> None:
    words = ("--buyer", buyer.user_id, "--request-id", f"mine-{buyer.number}", "-o", "json")
    first = run("place", buyer.sku_id, *words)
    assert first[0] == 0
    assert run("place", buyer.sku_id, *words) == first
    code, _, err = run("place", f"{buyer.sku_id}:2", *words)
    assert code == 5
    assert len(err.splitlines()) == 3


@pytest.mark.parametrize(
    ("words", "code", "expected"),
    [
        (("show", 17), 4, "there is no order 17"),
        (("show", 10**40), 2, "is not in the range"),
        (("place", 123456, "--buyer", USER_IDS[0]), 4, "sku 123456"),
        (("place", 1, "--buyer", 654321), 4, "there is no user 654321"),
        (("place", "tea", "--buyer", 1), 2, "'tea' is neither SKU nor SKU:QUANTITY"),
        (("place", "1:2:3", "--buyer", 1), 2, "neither SKU nor SKU:QUANTITY"),
        (("place", f"1:{10**12}", "--buyer", 1), 2, "too large"),
        (("place", 1, "--buyer", 10**40), 2, "is not in the range"),
        (("place", 1, "--buyer", 1, "--balance", 800), 2, "'800' is not an amount in yuan with"),
        (("place", 1), 2, "--buyer"),
        (("place", 1, "--buyer", 0), 2, "buyer_user_id: 0 is out of range"),
        (("place", 1, "--buyer", 1, "--request-id", "é"), 2, "visible ASCII"),
        (("list", "--limit", 0), 2, "--limit"),
        (("stock", "0"), 2, "0 is not in the range"),
        (("save-shop", 1, "--name", "x", "--commission", 5), 2, "'5' is not a percentage with two"),
        (("deposit", 1, "1.005"), 2, "'1.005' is not an amount in yuan with two decimals"),
        (("issue-coupon", 1, "--owner", 1, "--worth", "0.00"), 2, "0.01 to 10000000000.00 yuan"),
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


def test_shop_command_adds_the_account_of_a_seller(run: Run) -> None:
    words = ("add-user", "new seller", "--role", "seller", "--password", "long enough")
    code, _, err = run(*words)
    assert (code, "shop_ids: 0 shops; allowed: the shops of a seller" in err) == (2, True)
    code, _, err = run(*words, "--shop", 11)
    assert (code, "can sign in as new seller" in err) == (0, True)
    assert run(*words, "--shop", 12)[0] == 5


def test_shop_command_saves_and_lists_shops(run: Run) -> None:
    terms = ("--shipping", "6.50", "--free-from", "200.00", "--commission", "2.50")
    assert run("save-shop", 9001, "--name", "Cups", *terms)[0] == 0
    assert run("save-shop", 9001, "--name", "Cups & Pots")[0] == 0
    assert "a new shop needs a name" in run("save-shop", 9002, *terms)[2]
    code, out, _ = run("shops")
    assert code == 0
    (row,) = (line for line in out.splitlines() if line.startswith("9001"))
    assert row.split() == ["9001", "Cups", "&", "Pots", "6.50", "200.00", "2.5", "%"]
    assert '"free_from_cents": 20000' in run("shops", "-o", "json")[1]


def test_deposit_is_added_once_for_each_request_id(buyer: Buyer, run: Run) -> None:
    request_id = f"deposit-{buyer.number}".ljust(64, "x")
    for _ in range(2):
        assert run("deposit", buyer.user_id, "5.00", "--request-id", request_id)[0] == 0
        assert run("deposit", buyer.user_id, "0.01")[0] == 0

    code, _, err = run("deposit", buyer.user_id, "6.00", "--request-id", request_id)
    assert (code, "applied before, with other values" in err) == (CONFLICT, True)
    for invalid in (request_id + "x", "", " ", "a\nb", "\udcff"):
        assert run("deposit", buyer.user_id, "6.00", "--request-id", invalid)[0] == 2
    query = balance_pb2.ListAccountsRequest(user_ids=[buyer.user_id])
    (account,) = buyer.cluster.balance.ListAccounts(query, timeout=TIMEOUT).accounts
    assert account.money_available_cents == 10_502


def test_add_stock_is_applied_once_for_each_request_id(buyer: Buyer, run: Run) -> None:
    words = ("add-stock", buyer.sku_id, "--request-id", f"stock-{buyer.number}", "--price")
    assert run(*words, "7.00", 5)[0] == 0
    assert run("add-stock", buyer.sku_id, 0, "--price", "9.00")[0] == 0

    assert run(*words, "7.00", 5)[0] == 0
    assert run(*words, "7.00", 6)[0] == run(*words, "1.00", 5)[0] == CONFLICT

    buyer.wait_for_stock((15, 0, 0))
    query = inventory_pb2.GetGoodsRequest(sku_ids=[buyer.sku_id])
    assert buyer.cluster.inventory.GetGoods(query, timeout=TIMEOUT).goods[0].price_cents == 900


def test_deposit_without_a_response_shows_its_request_id(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(environment_variable("balance"), "127.0.0.1:1")
    _, _, err = run("deposit", 1, "5.00", "--request-id", "a b")
    assert "repeat it with `--request-id 'a b'`" in err
    assert "--request-id" not in run("accounts")[2]


def test_add_stock_keeps_the_values_of_omitted_options(buyer: Buyer, run: Run) -> None:
    sku_id, inventory = 83_000 + buyer.number, buyer.cluster.inventory
    code, _, err = run("add-stock", sku_id, 5, "--name", "cup")
    assert (code, "a new sku needs a name, a price and a shop" in err) == (2, True)
    goods = inventory_pb2.Goods(
        sku_id=sku_id,
        shop_id=7,
        goods_name="cup",
        goods_desc="blue",
        image="cup",
        order_type=2,
        list_price_cents=300,
        price_cents=200,
    )
    inventory.AddStock(inventory_pb2.AddStockRequest(goods=goods, warehouse_id=1), timeout=TIMEOUT)

    query = inventory_pb2.GetGoodsRequest(sku_ids=[sku_id])
    for options, prices in (
        ((), (200, 300)),
        (("--price", "1.50"), (150, 150)),
        (("--list-price", "4.00"), (150, 400)),
    ):
        assert run("add-stock", sku_id, 5, *options)[0] == 0
        goods.price_cents, goods.list_price_cents = prices
        assert inventory.GetGoods(query, timeout=TIMEOUT).goods == [goods]


def test_shop_command_adds_stock_deposits_and_coupons(buyer: Buyer, run: Run) -> None:
    number = 80_000 + buyer.number
    seed.register(buyer.cluster.channels["member"], seed.Buyer(number, 0, ()))
    assert run("add-stock", number, 5, "--name", "cup", "--price", "1.00", "--shop", 1)[0] == 0
    assert run("deposit", number, "10.00", "--coins", 5)[0] == 0
    assert run("issue-coupon", number, "--owner", number, "--worth", "0.30")[0] == 0
    assert run("issue-coupon", number, "--owner", number, "--worth", "0.31")[0] == 5
    old = ("issue-coupon", number + 1_000, "--owner", number, "--worth", "0.30")
    assert run(*old, "--expires", "2020-02-29")[0] == 0
    code, _, err = run("place", f"{number}:5", "--buyer", number, "--coupon", number + 1_000)
    assert code == 1
    assert f"coupon_expired: coupon {number + 1_000} has expired" in err
    assert run("place", f"{number}:5", "--buyer", number, "--coupon", number)[0] == 0
    assert run("block", number, "--reason", "enough")[0] == 0
    code, _, err = run("place", f"{number}:1", "--buyer", number)
    assert code == 1
    assert "refused" in err


def test_shop_command_sells_goods_of_a_new_order_type(buyer: Buyer, run: Run) -> None:
    words = ("--name", "Top-up", "--deliver", "supplier.recharge", "--final", "--extra", "Phone")
    assert run("register-type", 600, *words)[0] == 0
    assert run("register-type", 1, *words)[0] == 2
    assert run("register-type", 2**31, *words)[0] == 2
    listed = run("order-types")[1].splitlines()
    assert [line.split()[:2] for line in listed[1:]][:1] == [["1", "Goods"]]
    assert any("600   Top-up" in line for line in listed)
    code, _, err = run("register-type", 601, "--name", "Typo", "--deliver", "supplier.recharg")
    assert (code, "needs the action supplier.recharg" in err) == (1, True)
    sku_id = 81_000 + buyer.number
    goods = ("--name", "credit", "--price", "5.00", "--shop", 1, "--type", 600)
    assert run("add-stock", sku_id, 0, *goods)[0] == 0

    code, _, err = run("place", sku_id, "--buyer", buyer.user_id)
    assert (code, "extra: Phone is missing" in err) == (2, True)
    extra = ("--buyer", buyer.user_id, "--extra", "13800000001")
    code, _, err = run("place", sku_id, buyer.sku_id, *extra)
    assert (code, "credit cannot be ordered together with tea" in err) == (2, True)
    code, out, _ = run("place", sku_id, *extra)
    assert (code, "  received  " in out, "Top-up  13800000001" in out) == (0, True, True)


def test_shop_command_reconciles_payments(buyer: Buyer, run: Run) -> None:
    _, out, _ = run("place", buyer.sku_id, "--buyer", buyer.user_id, "--balance", "0.00")
    assert run("pay", out.split()[1])[0] == 0

    assert run("reconcile") == (0, "", "all payments and refunds match the bills\n")


def test_shop_seed_creates_buyable_goods(run: Run) -> None:
    assert run("seed", "--buyers", 2)[0] == 0
    code, _, err = run("seed", "--buyers", 2, "--password", "not public")
    assert (code, "buyer1" in err) == (CONFLICT, True), "buyer1 has the public password"
    assert run("place", "1002:2", 1003, "--buyer", 1, "--coupon", 101, "--interactive")[0] == 0


def test_shop_command_reports_unavailable_services(
    run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ENDPOINTS:
        monkeypatch.setenv(environment_variable(name), "127.0.0.1:1")
    for words in (("list",), ("stock",), ("accounts",), ("coupons",), ("seed",)):
        code, out, err = run(*words)
        assert (code, out) == (1, "")
        assert len(err.splitlines()) == 3
        assert "does not answer at 127.0.0.1:1" in err
        assert "trypact shop up" in err


def test_shop_up_reports_a_missing_coordinator(run: Run, tmp_path: Path) -> None:
    words = ("up", "--coordinator", "127.0.0.1:1", "--data", tmp_path / "data")
    code, out, err = run(*words)
    assert (code, out) == (1, "")
    assert len(err.splitlines()) == 3
    assert "the coordinator at 127.0.0.1:1 does not answer" in err
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize(
    ("variable", "service"), [(STOREFRONT_VARIABLE, "storefront"), (LISTENS[0], "order")]
)
def test_shop_up_names_the_service_whose_address_is_in_use(
    cluster: ShopCluster,
    run: Run,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    variable: str,
    service: str,
) -> None:
    for each in LISTENS:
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


def test_shop_commands_lead_a_return_through_its_review(
    run: Run, cluster: ShopCluster, buyer: Buyer
) -> None:
    order = buyer.submit(buyer.request())
    shop_order_id = order.shops[0].order_id
    ship = order_pb2.ShipOrderRequest(
        shop_order_id=shop_order_id, express_company="SF", parcel_number="SF1"
    )
    cluster.order.ShipOrder(ship, timeout=TIMEOUT)
    number = run("return", shop_order_id, "--reason", "damaged")[1].splitlines()[1].split()[0]
    code, _, err = run("answer-return", number, "agree", "--unsellable")
    assert (code != 0, "this step writes no document" in err) == (True, True)
    run("answer-return", number, "agree")
    run("answer-return", number, "send_back", "--carrier", "SF", "--number", "SF2")
    assert "in_review" in run("answer-return", number, "receive")[1]
    assert (buyer.stock(), buyer.money()) == ((8, 0, 0), (8_900, 0, 1_100))

    run("answer-return", number, "agree")

    wait_for("the return is refunded", lambda: "refunded" in run("returns", order.order_id)[1], 60)
    buyer.wait_for_stock((10, 0, 0))
    wait_for("the money is back", lambda: buyer.money() == (10_000, 0, 0), TIMEOUT)


@pytest.mark.linux
def test_shop_up_keeps_running_when_a_participant_ends(
    cluster: ShopCluster, tmp_path: Path
) -> None:
    trypact = cluster.coordinator.command[0]
    journal = f"sqlite:///{tmp_path / 'journal.db'}"
    coordinator = Child("c", [trypact, "serve", "--journal", journal], "127.0.0.1:0", tmp_path)
    coordinator.start()
    command = [trypact, "shop", "up", "--data", str(tmp_path / "data")]
    environment = dict.fromkeys(LISTENS, "127.0.0.1:0")
    up = Child("up", [*command, "--coordinator", coordinator.endpoint], "", tmp_path)
    up.launch(environment)
    wait_for("the shop runs", lambda: "Ctrl-C stops all" in up.tail(), 90)
    assert "warning: the coordinator accepts callers without a token" in up.tail()
    assert "  kiln, harbour     ship orders and answer returns" in up.tail()
    # The last line repeats the addresses of the storefront and the gateway.
    assert up.tail(20).count("127.0.0.1:") == len(ENDPOINTS) + 2 * len(["storefront", "gateway"])
    pages = up.tail().splitlines()[-1].split()[1]
    assert "Continue as buyer1" in httpx.get(f"{pages}/sign-in", timeout=60).text

    os.kill(_process_of("trypact_shop.coupon", str(tmp_path)), signal.SIGKILL)
    wait_for("the exit is reported", lambda: "coupon was killed by signal 9" in up.tail(), 30)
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


def test_shop_command_explains_missing_and_foreign_keys(
    run: Run, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for folder, cause in ((tmp_path, "cannot be read"), (credentials(), "does not accept")):
        monkeypatch.setenv("TRYPACT_SHOP_CREDENTIALS", str(folder))
        code, _, err = run("deposit", 1, "5.00")
        assert (code, cause in err, "TRYPACT_SHOP_CREDENTIALS" in err) == (1, True, True)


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
def test_shop_up_starts_twice_with_its_settings_when_tokens_are_required(
    request: pytest.FixtureRequest, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    database, trypact = create_database(request, "postgresql"), find_trypact()
    environment = dict.fromkeys(LISTENS, "127.0.0.1:0") | {"TRYPACT_SHOP_HTTPS": "1"}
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
        for module in ("balance", "storefront", "runtime.serve"):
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
