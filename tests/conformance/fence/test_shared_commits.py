"""A call that shares a commit ends as it would alone."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import pytest
from trypact import Call, Refuse, batch_handler, statement
from trypact.call import Ok, Refused
from trypact.fence.protocols import RUN_INDIVIDUALLY

from tests.conformance.fence.inventory import Inventory, Pieces, Reserve, call, on
from tests.conformance.fence.stock import LOCKING, POSTGRES, VARIANTS
from tests.support.databases import execute, savepoint

DRIVERS = [name for name in LOCKING if name not in VARIANTS]
SERVERS = [name for name in DRIVERS if "sqlite" not in name]


def keep_history(inventory: Inventory) -> None:
    """Add a trigger on PostgreSQL that allows one change of a row in each local transaction."""
    inventory.sql(
        "CREATE TABLE history (sku text, at timestamptz DEFAULT now(), PRIMARY KEY (sku, at));"
        " CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql"
        " AS 'BEGIN INSERT INTO history VALUES (OLD.sku); RETURN NULL; END';"
        " CREATE TRIGGER keep AFTER UPDATE ON stock FOR EACH ROW EXECUTE FUNCTION keep()"
    )


@on([name for name in DRIVERS if name in POSTGRES])
def test_call_runs_alone_when_it_violates_a_constraint_in_its_group(
    inventory: Inventory, caplog: pytest.LogCaptureFixture
) -> None:
    keep_history(inventory)

    assert inventory.answers(*(call("try", xid) for xid in "xyz")) == [Ok()] * 3
    assert inventory.store.stock() == (4, 6, 0)
    assert caplog.messages == []


@on(("postgresql", "psycopg"))
@pytest.mark.parametrize("writes", ["with a statement", "behind a savepoint"])
def test_call_runs_alone_when_its_batch_handler_refuses_it_for_a_violation(
    inventory: Inventory, writes: str
) -> None:
    def take(one: Call[Pieces], connection: Any) -> Refuse | None:
        try:
            if writes == "with a statement":
                Reserve.try_(one, connection)
            else:
                with savepoint(connection):
                    execute(connection, "UPDATE stock SET frozen = frozen + 2 WHERE sku = 'a'")
        except Refuse as refusal:
            return refusal
        except Exception:
            return Refuse("out_of_stock")
        return None

    @batch_handler
    def try_(calls: Sequence[Call[Pieces]], connection: Any) -> list[Refuse | None]:
        return [take(one, connection) if one.request.n else Refuse("nothing") for one in calls]

    handlers = SimpleNamespace(try_=try_, confirm=Reserve.confirm, cancel=Reserve.cancel)
    inventory.participant.tcc("take", request=Pieces)(handlers)
    keep_history(inventory)
    calls = [call("try", str(i), Pieces("a", n), "take") for i, n in enumerate((2, 2, 0))]

    assert inventory.together(*calls) == [Ok(), RUN_INDIVIDUALLY, Refused("nothing")]
    assert inventory.individually(calls[1]) == Ok()
    assert inventory.store.stock()[1] == 4


@on(DRIVERS)
def test_refusal_names_its_constraint_and_is_logged_once(
    inventory: Inventory, caplog: pytest.LogCaptureFixture
) -> None:
    inventory.sql(
        "CREATE TABLE seat (sku VARCHAR(8), n INT,"
        " CONSTRAINT seat_once UNIQUE (sku), CONSTRAINT seat_exists CHECK (n > 0))"
    )
    book = statement("INSERT INTO seat VALUES (:sku, :n)", refuse="taken")
    handlers = SimpleNamespace(try_=book, confirm=book, cancel=book)
    inventory.participant.tcc("book", request=Pieces)(handlers)
    seats = [Pieces("a'\"", 1)] * 3 + [Pieces("b", 0)] * 2

    answers = inventory.answers(*(call("try", str(i), one, "book") for i, one in enumerate(seats)))

    unique = answers[1].reason.split()[-1]
    # MySQL adds the table, and SQLite names the column.
    assert unique in ("seat_once", "seat.seat_once", "seat.sku")
    names = [unique] * 2 + ["seat_exists"] * 2
    assert answers == [Ok(), *(Refused(f"taken: violates the constraint {n}") for n in names)]
    assert [one.message for one in caplog.records if one.name.startswith("trypact")] == [
        f"inventory.book try of {xid} is refused, because it violates the constraint {name}; "
        "further such refusals are not logged"
        for xid, name in (("1", unique), ("3", "seat_exists"))
    ]
