"""The rules of the sandbox's trades, without HTTP."""

from pathlib import Path
from typing import Any

import pytest
from trypact_shop.contracts.errors import Conflict, Invalid, NotFound
from trypact_shop.sandbox.trade_store import open_trades
from trypact_shop.sandbox.trades import RefundResult, Status, Trade, Trades

pytestmark = pytest.mark.long

NOW = 1_800_000_000.0
MINUTE = 60.0


@pytest.fixture
def trades() -> Trades:
    return Trades(first=1)


def opened(trades: Trades, **fields: Any) -> Trade:
    values = {
        "gateway": "alipay",
        "out_trade_no": "17_1",
        "app_id": "a",
        "total_cents": 11_200,
        "subject": "tea",
        "notify_url": "",
        "created_at": NOW,
        "expires_at": NOW + 30 * MINUTE,
    }
    return trades.open(Trade(**(values | fields)))


def test_trade_is_opened_once_for_each_number(trades: Trades) -> None:
    assert opened(trades) is opened(trades)
    with pytest.raises(Conflict, match=r"112\.00"):
        opened(trades, total_cents=11_100)
    with pytest.raises(Conflict, match="alipay"):
        opened(trades, gateway="wechat")


def test_trade_expires_after_its_timeout(trades: Trades) -> None:
    opened(trades)
    assert trades.get("17_1", NOW + 30 * MINUTE - 1).status == Status.OPEN
    with pytest.raises(Conflict, match="closed"):
        trades.pay("17_1", NOW + 30 * MINUTE)


def test_closed_trade_cannot_be_paid_and_paid_trade_cannot_be_closed(trades: Trades) -> None:
    trade = opened(trades)
    assert [trades.close(trade) for _ in range(2)] == [True, True]
    with pytest.raises(Conflict):
        trades.pay("17_1", NOW)
    opened(trades, out_trade_no="17_2")
    assert not trades.close(trades.pay("17_2", NOW))
    assert trades.get("17_2", NOW + 30 * MINUTE).status == Status.PAID


def test_trade_exists_at_its_gateway_only(trades: Trades) -> None:
    trade = opened(trades)
    assert trades.find("alipay", "17_1", NOW) is trade
    assert trades.find("wechat", "17_1", NOW) is None


def test_trade_does_not_exist_before_payment_when_set(trades: Trades) -> None:
    trades.exist_only_when_paid = True
    trade = opened(trades)
    assert trades.find("alipay", "17_1", NOW) is None
    trades.pay("17_1", NOW)
    assert trades.find("alipay", "17_1", NOW) is trade


def test_refund_is_idempotent_by_its_request_number(trades: Trades) -> None:
    trade = opened(trades)
    assert trades.refund(trade, "r1", 1_200) == RefundResult.TRADE_NOT_PAID
    trades.pay("17_1", NOW)
    assert trades.refund(trade, "r1", 1_200) == RefundResult.ACCEPTED
    assert trades.refund(trade, "r1", 1_200) == RefundResult.DUPLICATE
    assert trades.refund(trade, "r1", 1_300) == RefundResult.OTHER_AMOUNT
    assert trades.refund(trade, "r2", 10_001) == RefundResult.TOO_MUCH
    assert trades.refund(trade, "r3", 10_000) == RefundResult.ACCEPTED
    assert trade.refunded_cents == 11_200


def test_bill_lists_payments_and_refunds(trades: Trades) -> None:
    opened(trades)
    opened(trades, out_trade_no="18_1")
    opened(trades, out_trade_no="19_1", gateway="wechat")
    trades.refund(trades.pay("17_1", NOW), "r1", 1_200)
    trades.pay("19_1", NOW)
    rows = [
        "trade_no,out_trade_no,type,amount,out_request_no",
        "1,17_1,pay,112.00,",
        "1,17_1,refund,-12.00,r1",
        "3,19_1,pay,112.00,",
    ]
    assert trades.bill().splitlines() == rows
    assert trades.bill("alipay").splitlines() == rows[:3]


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"out_trade_no": "17-1"}, "out_trade_no"),
        ({"out_trade_no": ""}, "out_trade_no"),
        ({"total_cents": 0}, "total_amount"),
    ],
)
def test_trade_error_names_the_invalid_field(
    trades: Trades, fields: dict[str, Any], field: str
) -> None:
    with pytest.raises(Invalid, match=f"^{field} must "):
        opened(trades, **fields)
    with pytest.raises(NotFound):
        trades.get("17_1", NOW)


def test_discount_is_less_than_the_amount(trades: Trades) -> None:
    opened(trades)
    with pytest.raises(Invalid, match=r"^discount must "):
        trades.pay("17_1", NOW, discount_cents=11_200)
    assert trades.pay("17_1", NOW, discount_cents=11_199).discount_cents == 11_199


def test_trade_store_keeps_each_kind_of_change(tmp_path: Path) -> None:
    with open_trades(tmp_path / "gateway.db", first=1) as trades:
        numbers = ("open", "closed", "paid", "refunded")
        before = [opened(trades, out_trade_no=number) for number in numbers]
        trades.close(trades.get("closed", NOW))
        trades.pay("paid", NOW, discount_cents=5, excess_cents=1)
        trades.refund(trades.pay("refunded", NOW), "r1", 1_200)

    with open_trades(tmp_path / "gateway.db", first=1) as trades:
        assert [trades.get(number, NOW) for number in numbers] == before
        assert opened(trades).trade_no == "5"
