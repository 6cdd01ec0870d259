"""The shop of the guide "After the checkout" passes its tests, and keeps its books under kills."""

import shutil
from functools import partial

import pytest

from tests.support.pages import Block, sections
from tests.support.repository import ROOT
from tests.support.tutorials import check_commands
from tests.support.waiting import wait_until
from tests.system.examples.after_checkout import (
    EXAMPLE,
    MONTHS,
    PARTS,
    Buyer,
    Shop,
    buy_during_kills,
)

pytestmark = pytest.mark.long

GUIDE = sections("docs/how-to/after-the-checkout.md")
CAPTURE = "    payments.capture(effect, call.result_of(SHIP))\n"
CAPTURE_THAT_REFUSES_AFTER_AN_ERROR = f"""\
    try:
    {CAPTURE}
    except Exception:
        raise Refuse("capture_failed") from None
"""


@pytest.mark.reads_repository
def test_guide_shows_only_code_of_the_example():
    code = " ".join(word for path in EXAMPLE.glob("*.py") for word in path.read_text().split())
    shown = [one.text for blocks in GUIDE.values() for one in blocks if one.language == "python"]

    assert shown
    assert [text for text in shown if " ".join(text.split()) not in code] == []


@pytest.mark.timeout(600)
def test_example_passes_its_tests(postgres_url, tmp_path, processes):
    shutil.copytree(EXAMPLE, tmp_path / "examples/after_checkout")
    (tmp_path / "sdk").symlink_to(ROOT / "sdk")
    (commands,) = GUIDE["Test the example"]
    quiet = Block(
        "sh", f"{commands.text.strip()} >tests.log 2>&1 && echo passed || cat tests.log\n"
    )

    blocks = [quiet, Block("text", "passed")]
    check_commands(blocks, "", postgres_url, tmp_path, TEST_DATABASE_URL=postgres_url)


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.processes
def test_operator_ends_a_rejected_refund(tmp_path):
    with Shop(EXAMPLE, tmp_path) as shop:
        shop.open()
        buyer = Buyer(shop, 1)
        buyer.place(1, pieces=2)
        buyer.pay(1)
        buyer.ship(1)
        by_hand = f"{shop.provider.url}/payments/{buyer.payment(1).id}/refunds"
        shop.http.post(by_hand, json={"cents": 2400})
        shop.request("PUT", "/staff/orders/order-1-1/refunds/1", pieces=2)
        wait_until(lambda: "investigate" in shop.trypact("tx", "stuck"))

        shop.trypact("tx", "skip-branch", "refund-1-order-1-1", "pay_out", "--reason", "by hand")

        shop.wait_until_idle()
        assert shop.differences() == []


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.processes
@pytest.mark.timeout(300)
def test_order_ships_after_an_operator_has_cancelled_its_failing_capture(tmp_path):
    with Shop(EXAMPLE, tmp_path) as shop:
        shop.open()
        buyer, xid = Buyer(shop, 1), "shipment-order-1-1"
        buyer.place(1, pieces=2)
        buyer.pay(1)
        shop.provider.is_down = True
        assert shop.http.put(f"{shop.url}/staff/orders/order-1-1/shipment").status_code == 503

        shop.trypact("tx", "pause", xid, "--reason", "checking")
        cancel = partial(shop.trypact, "tx", "cancel", xid, "--for-pivot", "--reason", "checked")
        # The command fails while a call of the pivot is running.
        wait_until(cancel, ignoring=(AssertionError,))
        shop.trypact("tx", "resume", xid, "--reason", "decided")

        shop.wait_until_idle()
        assert shop.sql("SELECT state FROM orders") == [("authorized",)]
        shop.provider.is_down = False
        assert buyer.ship(1)
        assert shop.differences() == []


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_rows_and_money_agree_after_kills_of_each_process(tmp_path):
    with Shop(EXAMPLE, tmp_path) as shop:
        shop.open()
        shop.provider.lost_share = 0.3

        buyers = buy_during_kills(shop, [*PARTS, *reversed(PARTS)])

        assert shop.differences() == []
        declined = buyers // 4
        periods = dict(shop.sql("SELECT state, count(*) FROM periods GROUP BY state"))
        assert periods == {"paid": MONTHS * (buyers - declined), "declined": MONTHS * declined}
        endings = dict(shop.sql("SELECT coalesce(cause, state), count(*) FROM orders GROUP BY 1"))
        assert {"paid", "lapsed", "withdrawn"} <= endings.keys()
        refunds = [each.status for each in shop.provider.names["refunds"].values()]
        assert {"succeeded", "failed"} == set(refunds)
        print(f"{buyers} buyers, orders: {endings}, periods: {periods}, {len(refunds)} refunds")


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.processes
@pytest.mark.timeout(900)
def test_audit_detects_a_capture_that_refuses_after_an_error(tmp_path):
    code = shutil.copytree(EXAMPLE, tmp_path / "shop")
    source = (code / "shipments.py").read_text()
    assert CAPTURE in source
    (code / "shipments.py").write_text(source.replace(CAPTURE, CAPTURE_THAT_REFUSES_AFTER_AN_ERROR))
    with Shop(code, tmp_path) as shop:
        shop.open()
        shop.provider.lost_share = 1

        buy_during_kills(shop, ["shop"])

        assert "captured money: missing [], unexpected [('pay_" in "".join(shop.differences())
