"""The deletion of old rows of the log of orders."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta

import pytest
from trypact_shop.participants.order.jobs.periodic import delete_logs

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long


def test_order_log_keeps_only_new_rows(harness_of: Callable[[Fixture], ParticipantHarness]) -> None:
    harness, until = harness_of(harnesses.ORDER), datetime(2026, 3, 1, tzinfo=UTC)
    for order_id, age in ((7, timedelta(seconds=1)), (8, timedelta(seconds=-1))):
        harness.insert(
            "order_operate_log",
            order_id=order_id,
            operate_type="pay",
            xid="x",
            before="{}",
            after="{}",
            create_time=until - age,
        )
    with harness.engine.begin() as connection:
        delete_logs(connection, until)
    assert [row["order_id"] for row in harness.rows()["order_operate_log"]] == [8]
