"""The shards of the order tables. See also tests/shop/sim/test_shard_lookups.py."""

from collections.abc import Iterator

import pytest
from sqlalchemy import text
from trypact_shop.contracts.errors import Invalid
from trypact_shop.participants.order.storage.shards import SHARDS_VARIABLE, shard_count

from tests.support.shop import harnesses
from tests.support.shop.deployments import create_database
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

# The names of a table's shards in a query.
SHARDS = {"postgresql": "{table}_{shard}", "mysql": "{table} PARTITION (p{shard})"}


@pytest.fixture(params=["postgresql", "mariadb", "mysql"])
def orders(
    request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ParticipantHarness]:
    monkeypatch.setenv(SHARDS_VARIABLE, "3")
    harness = harnesses.ORDER.open(create_database(request, request.param))
    yield harness
    harness.close()


def test_orders_of_a_buyer_are_in_one_shard(orders: ParticipantHarness) -> None:
    for order_id in (1_007, 9_007, 1_008):
        request = harnesses.an_order(order_id, buyer=order_id % 1000)
        orders.confirm("create", request, f"create-{order_id}")

    dialect = orders.engine.dialect.name
    with orders.engine.connect() as connection:
        counts = [
            connection.scalar(
                text(f"SELECT count(*) FROM {SHARDS[dialect].format(table=table, shard=shard)}")
            )
            for table in ("orders", "item_order_ex")
            for shard in range(3)
        ]
    # Each order has three levels.
    assert counts == [0, 6, 3, 0, 2, 1]


@pytest.mark.parametrize("value", ["0", "65", "two"])
def test_number_of_shards_is_validated(value: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(SHARDS_VARIABLE, value)
    with pytest.raises(Invalid, match=SHARDS_VARIABLE):
        shard_count()
