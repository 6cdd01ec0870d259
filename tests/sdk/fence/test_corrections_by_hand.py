"""The SQL that `tx explain` prints, run against each kind of real SQL fence."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from trypact import _enums as enums
from trypact._call import Ok
from trypact.fence import Status
from trypact_coordinator.cli.output import print_prose
from trypact_coordinator.core import events
from trypact_coordinator.core.transaction import BranchSpec, Decision, FenceStatus, Kind, Operation
from trypact_coordinator.server.explain.explanation import explain
from trypact_coordinator.server.explain.fence_statements import keep_row
from trypact_coordinator.text import code_of

from tests.coordinator.server.scenario import STOCK, Scenario
from tests.sdk.fence.stock import Shop, open_store, refuse

# Ids are visible ASCII. The last one shows that the quoting does not depend on this.
IDS = ["order-17", r"o'r\'--\\;%s:x`\"?" + "\\", "größe"]
# The kind of a branch, the call that is stuck, and whether the fence has seen a Try.
CASES = [
    (Kind.TCC, "confirm", True),
    (Kind.TCC, "confirm", False),
    (Kind.TCC, "cancel", True),
    (Kind.SAGA, "cancel", False),
    (Kind.MESSAGE, "deliver", False),
]


@pytest.fixture(params=["sqlite", "postgresql", "mariadb", "mysql"])
def shop(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(open_store(request.param, request, tmp_path))
    # As a participant does when it registers.
    shop.fence.identity()
    yield shop
    shop.close()


def printed_sql(
    xid: str, branch: BranchSpec, operation: str, capsys: pytest.CaptureFixture[str]
) -> list[str]:
    """Return the statements that the command line prints after a refusal of the operation."""
    scenario = Scenario(branch, replace(STOCK, id="other"))
    if not branch.is_delivery:
        scenario.answers(branch.id, Operation.TRY, events.Ok())
    if operation == "cancel":
        scenario.apply(events.DecideCommand(actor="ada", reason="a test", decision=Decision.CANCEL))
    else:
        scenario.answers("other", Operation.TRY, events.Ok())
    scenario.answers(branch.id, Operation[operation.upper()], events.Refused("no"))
    return sql_of_explanation(scenario, xid, capsys)


def sql_of_explanation(
    scenario: Scenario, xid: str, capsys: pytest.CaptureFixture[str]
) -> list[str]:
    """Return the statements that the command line prints for the transaction of a scenario."""
    tx = replace(scenario.tx, spec=replace(scenario.tx.spec, xid=xid))
    print_prose(explain(tx, scenario.now))
    (block,) = filter(None, map(code_of, capsys.readouterr().out.split("\n\n")))
    return block.split(";\n")


def changed_rows(shop: Shop, statements: list[str]) -> int:
    with shop.engine.begin() as connection:
        cursor = connection.connection.cursor()
        changed = 0
        for statement in statements:
            cursor.execute(statement)
            if cursor.description:
                cursor.fetchall()
            else:
                changed += cursor.rowcount
    return changed


def test_printed_sql_makes_the_fence_ignore_the_call_and_shows_an_earlier_one(
    shop: Shop, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "30")
    for number, (kind, operation, has_row) in enumerate(CASES):
        for name in IDS:
            branch = replace(STOCK, id=name.encode("ascii", "replace").decode(), kind=kind)
            call: dict[str, Any] = {"branch_id": branch.id, "kind": enums.Kind(kind.name.lower())}
            by_hand, by_call = f"{number}h{name}", f"{number}c{name}"
            if has_row:
                shop.run("try", lambda connection: b"", xid=by_hand, **call)
            if kind is not Kind.MESSAGE:
                shop.run("try", lambda connection: b"", xid=by_call, **call)
            shop.run(operation, lambda connection: b"", xid=by_call, **call)

            assert changed_rows(shop, printed_sql(by_call, branch, operation, capsys)) == 0
            assert changed_rows(shop, printed_sql(by_hand, branch, operation, capsys)) == 1
            assert shop.run(operation, xid=by_hand, **call) == Ok()

    assert shop.ran == []
    assert shop.stock == (10, 0, 0)
    with shop.engine.connect() as connection:
        query = "SELECT count(*) FROM trypact_fence WHERE updated_at >= 1700000000000000"
        assert connection.exec_driver_sql(query).scalar() == len(CASES) * len(IDS)

    # A refused Try needs no Cancel, and its row can be kept from cleanup.
    shop.run("try", refuse, xid="refused", branch_id=STOCK.id)
    assert changed_rows(shop, printed_sql("refused", STOCK, "cancel", capsys)) == 0
    assert changed_rows(shop, [keep_row("refused", Scenario(STOCK).tx.branches[0], 7)]) == 1


def test_printed_sql_changes_no_row_that_shows_another_effect(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """An operator who sees one changed row applies the effect, so these rows must stay."""
    table = shop.fence.table
    shop.run("try", lambda connection: b"", xid="x", branch_id=STOCK.id)

    def changes(statements: list[str], **row: str) -> bool:
        with shop.engine.begin() as connection:
            connection.execute(table.update().where(table.c.xid == "x").values(row))
        return changed_rows(shop, statements) > 0

    for operation in "confirm", "cancel":
        sql = printed_sql("x", STOCK, operation, capsys)
        replaced = [each for each in Status if changes(sql, action=STOCK.action, status=each)]
        assert replaced == ["TRIED"]
        assert not changes(sql, action="inventory.another", status="TRIED")


def test_printed_sql_replaces_only_the_disputed_status(
    shop: Shop, capsys: pytest.CaptureFixture[str]
) -> None:
    """The journal has a Confirm, but the coordinator has read a cancelled row in the fence."""
    scenario = Scenario(STOCK).confirmed_tries().answers(STOCK.id, Operation.CONFIRM, events.Ok())
    scenario.apply(events.Inspected(fences=((STOCK.id, FenceStatus.CANCELLED),)))
    for xid in "disputed", "changed-since":
        shop.run("try", lambda connection: b"", xid=xid, branch_id=STOCK.id)
    shop.run("cancel", lambda connection: b"", xid="disputed", branch_id=STOCK.id)

    assert changed_rows(shop, sql_of_explanation(scenario, "changed-since", capsys)) == 0
    assert changed_rows(shop, sql_of_explanation(scenario, "disputed", capsys)) == 1
    assert shop.run("confirm", xid="disputed", branch_id=STOCK.id) == Ok()
    assert shop.ran == []
