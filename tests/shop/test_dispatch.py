"""The dispatch participant records the parcels of each order once."""

from collections.abc import Callable

import pytest
from sqlalchemy import event
from trypact import Kind
from trypact._call import Ok
from trypact_shop.contracts.inventory import Line
from trypact_shop.participants.dispatch.jobs import find, save
from trypact_shop.participants.dispatch.splitting import Destination
from trypact_shop.runtime.persistence.database import reading

from tests.support.shop import harnesses
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness

pytestmark = pytest.mark.long

HarnessOf = Callable[[Fixture], ParticipantHarness]
PARCELS = {
    Destination(7, 1007, 1, "standard", "YTO Express"): [Line(1, 2), Line(2, 1)],
    Destination(7, 1007, 2, "standard", "YTO Express"): [Line(1, 1)],
    Destination(8, 1008, 1, "fragile", "SF Express"): [Line(3, 1)],
}


def test_repeated_split_returns_the_same_parcels(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.DISPATCH)
    with harness.engine.begin() as connection:
        first = save(connection, dict(list(PARCELS.items())[:2]))
    for _ in range(2):
        with harness.engine.begin() as connection:
            saved = save(connection, PARCELS)
        assert [parcel.lines for parcel in saved] == list(PARCELS.values())
        assert saved[0] == first[0]
        assert len(harness.rows()["dispatch_item"]) == 4


def test_first_split_is_kept_when_the_packing_has_changed(harness_of: HarnessOf) -> None:
    repacked = {each._replace(packing="bulky"): lines for each, lines in PARCELS.items()}
    with harness_of(harnesses.DISPATCH).engine.begin() as connection:
        first = save(connection, PARCELS)
        assert save(connection, repacked) == first


def test_find_returns_no_partial_parcels_when_a_split_commits_concurrently(
    harness_of: HarnessOf,
) -> None:
    harness = harness_of(harnesses.DISPATCH)

    def split(*_: object) -> None:
        with harness.engine.begin() as other:
            save(other, PARCELS)

    with reading(harness.engine).connect() as connection:
        event.listen(connection, "after_cursor_execute", split, once=True)
        assert find(connection, [7, 8]) == []
        assert [parcel.lines for parcel in find(connection, [7, 8])] == list(PARCELS.values())


def test_dispatch_writes_a_message_for_each_change_of_an_order(harness_of: HarnessOf) -> None:
    harness = harness_of(harnesses.DISPATCH)
    order = {"order_id": 7}
    requests = {
        "lock": order,
        "deduct": order,
        "unlock": order,
        "put_back": order | {"version": 2, "lines": []},
    }
    for verb, request in requests.items():
        # The topic's payload has further fields for other subscribers.
        payload = request | {"points": 5}
        assert harness.call("deliver", verb, payload, verb, Kind.MESSAGE) == Ok()
    assert [row["topic"] for row in harness.rows()["trypact_outbox"]] == list(requests)
