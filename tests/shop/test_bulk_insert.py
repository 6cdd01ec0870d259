"""`insert_all` behaves like a plain INSERT on all databases."""

from collections.abc import Callable

import pytest
from sqlalchemy import select
from sqlalchemy.exc import DataError, IntegrityError
from trypact_shop.participants.order.storage.tables import blocked_buyer
from trypact_shop.runtime.persistence.bulk_insert import insert_all

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

HarnessOf = Callable[[Fixture], ParticipantHarness]


def test_bulk_insert_keeps_texts_and_large_numbers(harness_of: HarnessOf) -> None:
    texts = ("", "null", '{"a": 1}', "\\u0000 %s \n", "茶\N{TEAPOT}")
    rows = [{"user_id": 2**62 + number, "reason": text} for number, text in enumerate(texts)]
    user_id, reason = blocked_buyer.c.user_id, blocked_buyer.c.reason
    with harness_of(harnesses.ORDER).engine.begin() as connection:
        insert_all(connection, blocked_buyer, rows)
        found = connection.execute(
            select(user_id, reason).where(user_id >= 2**62).order_by(user_id)
        )
        assert found.mappings().all() == rows


def test_bulk_insert_rejects_an_existing_key(harness_of: HarnessOf) -> None:
    with harness_of(harnesses.ORDER).engine.connect() as connection, pytest.raises(IntegrityError):
        insert_all(connection, blocked_buyer, [{"user_id": 900, "reason": ""}] * 2)


@pytest.mark.parametrize("harness_of", ["postgresql", "mariadb", "mysql"], indirect=True)
def test_bulk_insert_rejects_a_text_that_exceeds_its_column(harness_of: HarnessOf) -> None:
    with harness_of(harnesses.ORDER).engine.connect() as connection, pytest.raises(DataError):
        insert_all(connection, blocked_buyer, [{"user_id": 900, "reason": "x" * 2_000}])
