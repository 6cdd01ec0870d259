"""Flows whose transactions lapse, on virtual time."""

from collections.abc import Callable
from unittest import mock

import pytest
from trypact import Participant, TransactionCancelled
from trypact.testing import Environment
from trypact_shop.contracts.order import ShipRequest
from trypact_shop.flows.ship import Ship

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long


@pytest.fixture
def participants(harness_of: Callable[[Fixture], ParticipantHarness]) -> list[Participant]:
    """The participants of `order.ship`, with a paid order."""
    opened = [
        harness_of(fixture)
        for fixture in (harnesses.ORDER, harnesses.NOTIFICATION, harnesses.DISPATCH)
    ]
    opened[0].confirm("create", harnesses.an_order(), "create")
    opened[0].confirm("pay", harnesses.PAYMENT, "pay")
    return [each.participant for each in opened]


def a_shipment(**changes: str) -> Ship:
    request = ShipRequest(**harnesses.SHIP | changes)
    return Ship(request.order_id, 1, request, version=4)


async def test_flow_succeeds_when_it_is_repeated_after_an_outage(
    participants: list[Participant],
) -> None:
    flow = a_shipment()
    async with Environment(participants) as env:
        env.faults("order.ship", "try").retry_later(seconds=60, times=4)
        for transactions in (3, 4):
            with pytest.raises(TransactionCancelled):
                await flow.run(env)
            assert len(env.transactions()) == transactions

        assert await flow.run(env) is None
        assert await flow.run(env) is None
        assert len(env.transactions()) == 5


async def test_flow_succeeds_after_a_lapsed_one_with_other_content(
    participants: list[Participant],
) -> None:
    async with Environment(participants) as env:
        env.faults("order.ship", "try").retry_later(seconds=60, times=3)
        lapsing, other = a_shipment(parcel_number="SF1"), a_shipment(parcel_number="SF2")
        with pytest.raises(TransactionCancelled):
            await lapsing.run(env)
        assert await other.run(env) is None


async def test_flow_needs_few_requests_after_many_lapsed_transactions(
    participants: list[Participant],
) -> None:
    flow = a_shipment()
    async with Environment(participants) as env:
        env.faults("order.ship", "try").retry_later(seconds=60, times=40)
        for transactions in range(3, 41):
            with pytest.raises(TransactionCancelled):
                await flow.run(env)
            assert len(env.transactions()) == transactions

        with mock.patch.object(env, "_send", wraps=env._send) as send:
            assert await flow.run(env) is None

        assert send.call_count <= 30
        assert await Ship.find(env, flow.key) == f"order.ship-{flow.key}~41"
