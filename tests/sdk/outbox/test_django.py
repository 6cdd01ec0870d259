"""The outbox inside Django's `transaction.atomic()`."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from django.db import connections, transaction
from sqlalchemy.engine import make_url
from trypact.errors import InvalidRequest
from trypact.outbox import Message, Outbox

from tests.support.django_stock import add_database

pytestmark = pytest.mark.long


@pytest.fixture(params=["sqlite", "postgresql", "mariadb", "mysql"])
def alias(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    """The alias of an empty database in Django's settings."""
    if request.param == "sqlite":
        url = make_url(f"sqlite:///{tmp_path / 'shop.db'}")
    elif request.param == "postgresql":
        url = make_url(request.getfixturevalue("postgres_url"))
    else:
        url = make_url(request.getfixturevalue(f"{request.param}_url"))
    name = add_database(url)
    yield name
    connections[name].close()


def ids(alias: str) -> list[str]:
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT id FROM trypact_outbox")
        return [row[0] for row in cursor.fetchall()]


def test_outbox_message_is_part_of_djangos_transaction(alias: str) -> None:
    outbox, connection = Outbox(), connections[alias]
    outbox.create_tables(connection)
    outbox.create_tables(connection)
    notified: list[Any] = []
    with outbox.subscribe(lambda: notified.append(ids(alias))):
        with transaction.atomic(using=alias):
            outbox.add(connection, Message("order.paid", {"order": 17}, id="committed"))
            assert notified == []
        with pytest.raises(KeyError), transaction.atomic(using=alias):
            outbox.add(connection, Message("order.paid", {"order": 18}, id="rolled back"))
            raise KeyError

    assert ids(alias) == ["committed"]
    assert notified == [["committed"]]


def test_outbox_rejects_a_django_connection_without_a_transaction(alias: str) -> None:
    outbox = Outbox()
    outbox.create_tables(connections[alias])
    with pytest.raises(InvalidRequest, match="begin a transaction first"):
        outbox.add(connections[alias], Message("order.paid", {}))
