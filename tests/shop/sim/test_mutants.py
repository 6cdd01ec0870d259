"""The simulation detects planted bugs of the shop.

Each test injects one bug. The expected message names the check that must detect it.
"""

import re
from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import select
from trypact_shop.flows import cancel
from trypact_shop.participants.dispatch import actions as dispatch
from trypact_shop.participants.member import actions as member
from trypact_shop.participants.order import actions
from trypact_shop.participants.order.actions import payment_order, refund
from trypact_shop.participants.order.actions.payment_order import Pay
from trypact_shop.participants.order.api import changes
from trypact_shop.participants.order.storage.tables import orders
from trypact_shop.participants.order.storage.tables import outbox as order_outbox
from trypact_shop.participants.payment import payments
from trypact_shop.participants.warehouse import actions as warehouse
from trypact_shop.participants.warehouse import shipments
from trypact_shop.participants.warehouse.tables import shipment

from tests import detecting_seeds
from tests.shop.sim.simulation import ShopFailed, Simulator

pytestmark = pytest.mark.soak
# Some bugs need a rare order of messages. The recorded seed runs first.
SEEDS = range(1, 301)


@pytest.fixture(autouse=True)
def planted_code_is_valid(caplog: pytest.LogCaptureFixture) -> Iterator[None]:
    """Fail if a planted bug uses an outdated name or signature. Its transactions also stay open."""
    yield
    errors = (record.exc_info[1] for record in caplog.get_records("call") if record.exc_info)
    assert not [each for each in errors if isinstance(each, AttributeError | NameError | TypeError)]


def assert_detected(simulated: Simulator, failure: str) -> None:
    """Run seeds until one fails. Its message must contain the regular expression `failure`."""

    def is_detected(seed: int) -> bool:
        try:
            simulated.run(seed)
        except ShopFailed as error:
            if not re.search(failure, str(error)):
                raise
            return True
        return False

    detecting_seeds.assert_detected(is_detected, SEEDS)


def do_nothing(*arguments: Any) -> None:
    """Replace a handler."""


def test_simulation_detects_a_refused_payment_that_is_kept(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def keep(connection: Any, pay_id: int, reason: str) -> None:
        payments.accept(connection, pay_id)

    monkeypatch.setattr(payments, "give_back", keep)
    assert_detected(simulated, "kept for cancelled|recorded = for paid orders")


def test_simulation_detects_a_payment_of_another_amount(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Pay, "check", do_nothing)
    assert_detected(simulated, "recorded = for paid orders")


def test_simulation_detects_a_cancellation_that_keeps_coupons_and_money(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "give_back", lambda *arguments, after: [])
    assert_detected(simulated, "used = confirmed orders with one|spent = paid|coins spent")


def test_simulation_detects_points_of_refunded_orders(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def take_points(call: Any, connection: Any) -> None:
        """Take no points."""

    monkeypatch.setattr(member, "take_points", take_points)
    assert_detected(simulated, "points = for goods")


def test_simulation_detects_pieces_of_cancelled_orders_that_stay_locked(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unlock(call: Any, connection: Any) -> None:
        """Unlock nothing."""

    monkeypatch.setattr(dispatch, "unlock", unlock)
    assert_detected(simulated, "locked = reserved")


def test_simulation_detects_pieces_that_are_locked_after_the_cancellation(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unlock(call: Any, connection: Any) -> None:
        """Unlock known parcels, and forget the others."""
        numbers = [parcel.shipment_id for parcel in call.request.parcels]
        known = shipments.lock(connection, shipment.c.shipment_id.in_(numbers))
        shipments.put_back(connection, known)

    monkeypatch.setattr(warehouse, "unlock", unlock)
    assert_detected(simulated, "locked = reserved")


def test_simulation_detects_a_stock_check_that_releases_open_orders(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(changes, "_needs_no_stock", lambda order: True)
    assert_detected(simulated, "stock of an open order was released")


def test_simulation_detects_a_lost_message_of_a_timer(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    add = order_outbox.add

    def add_only_cancellations(connection: Any, message: Any) -> None:
        if message.topic == "order.cancel_timer":
            add(connection, message)

    monkeypatch.setattr(order_outbox, "add", add_only_cancellations)
    assert_detected(simulated, "stays ORDER_STATUS_(CREATED|SHIPPED|RECEIVED)")


def test_simulation_detects_shipped_orders_that_are_never_received(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def receive_due(call: Any, connection: Any) -> None:
        """Leave the order as it is."""

    monkeypatch.setattr(actions, "receive_due", receive_due)
    assert_detected(simulated, "stays ORDER_STATUS_SHIPPED")


def test_simulation_detects_orders_that_two_transactions_change(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read(connection: Any, order_id: int) -> Any:
        return connection.execute(select(orders).where(orders.c.order_id == order_id)).one()

    monkeypatch.setattr(payment_order, "lock", read)
    monkeypatch.setattr(refund, "lock", read)
    assert_detected(simulated, "after 1200 s|kept for|must change|=")


def test_simulation_detects_a_refund_that_leaves_its_timer(
    simulated: Simulator, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(refund, "_cancel_timer", do_nothing)
    assert_detected(simulated, "was not cancelled")
