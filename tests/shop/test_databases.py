"""Behaviour that differs between databases by default, and that the participants rely on."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from random import Random

import pytest
from sqlalchemy import MetaData, create_engine, event, true, update
from sqlalchemy.exc import SQLAlchemyError
from trypact_shop.participants.inventory.tables import stock
from trypact_shop.participants.member import accounts
from trypact_shop.participants.order.storage.tables import order_submission
from trypact_shop.runtime.persistence.bulk_insert import insert_all
from trypact_shop.runtime.persistence.database import open_database, reading

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness
from tests.support.shop.portability import check_portability

pytestmark = pytest.mark.long

HarnessOf = Callable[[Fixture], ParticipantHarness]


def test_simulation_finds_an_update_that_mysql_would_evaluate_differently() -> None:
    engine = create_engine("sqlite://")
    stock.create(engine)
    errors = check_portability(engine, [])

    with engine.begin() as connection:
        connection.execute(update(stock).values(available=stock.c.sold, sold=0).where(true()))
        assert errors == []
        connection.execute(update(stock).values(available=0, sold=stock.c.available).where(true()))
    engine.dispose()

    assert len(errors) == 1


def test_texts_differ_by_case_and_trailing_spaces(harness_of: HarnessOf) -> None:
    engine = harness_of(harnesses.MEMBER).engine
    names = ("ann", "Ann", "ann ")
    assert len({accounts.register(engine, name, "long enough") for name in names}) == 3


def test_read_raises_an_error_of_sqlalchemy_when_mysql_ends_its_connection(
    mariadb_url: str,
) -> None:
    engine = open_database(mariadb_url, MetaData())
    # The connection is closed just after the pool has tested it, so that the read fails.
    event.listen(reading(engine), "checkout", lambda connection, *_: connection.close(), once=True)

    with pytest.raises(SQLAlchemyError), reading(engine).connect() as connection:
        connection.exec_driver_sql("SELECT 1")
    with reading(engine).connect() as connection:
        assert connection.exec_driver_sql("SELECT 1").scalar() == 1
    engine.dispose()


def test_concurrent_inserts_skip_existing_rows_only(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.ORDER)
    random = Random(1)
    # Four consecutive batches choose from the same request ids.
    batches = [sorted(random.sample(range(n // 4 * 6, n // 4 * 6 + 20), 6)) for n in range(100)]

    def insert(batch: int) -> None:
        rows = [
            {
                "request_id": f"r{number:04}",
                "order_id": 1_000 * batch + number,
                "buyer_user_id": 1,
                "request": "",
                "priced": "",
            }
            for number in batches[batch]
        ]
        with harness.engine.begin() as connection:
            insert_all(connection, order_submission, rows, skip_existing=True)

    with ThreadPoolExecutor(8) as pool:
        list(pool.map(insert, range(len(batches))))

    rows = harness.rows("order_submission")["order_submission"]
    assert {row["request_id"] for row in rows} == {f"r{n:04}" for batch in batches for n in batch}
