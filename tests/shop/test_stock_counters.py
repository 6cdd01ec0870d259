"""The counters of the stock grow with each delivery and each sale."""

from collections.abc import Callable

import pytest
from sqlalchemy import update
from trypact_shop.participants.inventory.tables import stock
from trypact_shop.participants.warehouse.tables import local_stock

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

HarnessOf = Callable[[Fixture], ParticipantHarness]
MANY = 2**31


def test_inventory_counters_exceed_32_bits(harness_of: HarnessOf) -> None:
    counts = dict.fromkeys(("available", "reserved", "sold", "written_off"), MANY)
    with harness_of(harnesses.INVENTORY).engine.begin() as connection:
        assert connection.execute(update(stock).values(total=4 * MANY, **counts)).rowcount


def test_warehouse_counters_exceed_32_bits(harness_of: HarnessOf) -> None:
    counts = dict.fromkeys(("locked", "deducted", "shipped"), MANY)
    with harness_of(harnesses.WAREHOUSE).engine.begin() as connection:
        assert connection.execute(update(local_stock).values(counts)).rowcount
