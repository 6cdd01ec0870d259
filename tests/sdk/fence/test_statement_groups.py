"""Groups of statement handlers on every server and driver, with faults inside a group."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
from trypact import statement
from trypact._call import IncomingCall, Ok, Refused
from trypact.errors import TryTooLate
from trypact.fence._rules import RUN_INDIVIDUALLY
from trypact.fence._sql import rows

from tests.sdk.fence.inventory import SHARING_SQLITE, TWO, Inventory, Pieces, Reserve, call, on
from tests.sdk.fence.stock import (
    MYSQL_FAMILY,
    POSTGRES,
    VARIANTS,
    open_store,
    refused_by,
    server_of,
)
from tests.support.servers.proxy import Cut
from tests.support.servers.proxy_thread import ProxyThread
from tests.support.waiting import SECONDS_MAX, wait_until

SERVERS = [name for name in (*POSTGRES, *MYSQL_FAMILY) if name not in VARIANTS]
ENGINES = ("postgresql", "mariadb", "mysql")
B = {"sku": "b", "n": 1}
NO_STOCK = Refused("out_of_stock")


def frozen(inventory: Inventory) -> list[int]:
    return [pieces for (pieces,) in inventory.sql("SELECT frozen FROM stock ORDER BY sku")]


@on([SHARING_SQLITE, *SERVERS])
def test_group_answers_duplicates_and_calls_without_a_try(inventory: Inventory) -> None:
    inventory.together(*(call("try", xid) for xid in ("tried", "done", "usual", "other")))
    inventory.together(call("confirm", "done"))
    inventory.participant.tcc("second", request=Pieces)(Reserve)
    unusual = [call("try", "tried"), call("confirm", "done"), call("confirm", "unknown")]
    unusual += [call("cancel", "empty"), call("cancel", "other", verb="second")]
    unusual += [call("try", "late", not_after_us=1)]

    results = inventory.together(*unusual, call("cancel", "usual"), call("try", "new", B))

    assert results[:2] + results[3:4] + results[6:] == [Ok()] * 5
    assert [refused_by(results[n]) for n in (2, 4)] == ["NOT_TRIED", "KEY_IN_USE"]
    assert isinstance(results[5], TryTooLate)
    assert inventory.together(*[call("try", "twice")] * 2) == [RUN_INDIVIDUALLY] * 2
    assert inventory.store.stock() == (4, 4, 2)
    assert dict(inventory.sql("SELECT xid, status FROM trypact_fence")) == {
        **dict.fromkeys(("tried", "other", "new"), "TRIED"),
        "done": "CONFIRMED",
        **dict.fromkeys(("usual", "empty"), "CANCELLED"),
    }


@on([SHARING_SQLITE, *SERVERS])
def test_group_stays_together_despite_refusals_and_bad_payloads(inventory: Inventory) -> None:
    inventory.sql("UPDATE stock SET sellable = 1000")
    # They change no row, or violate a constraint.
    refused = {n: {"sku": "a", "n": 9999 if n % 20 else -999} for n in range(0, 60, 10)}
    bad = {7: {"sku": "a"}, 33: {"sku": "a", "n": -(2**40)}}
    calls = [call("try", str(n), (refused | bad).get(n, TWO)) for n in range(60)]

    results = inventory.together(*calls)

    others = dict.fromkeys(refused, NO_STOCK) | dict.fromkeys((0, 20, 40, 33), RUN_INDIVIDUALLY)
    others[7] = Refused("invalid payload: n is missing", failed=True)
    assert results == [others.get(n, Ok()) for n in range(60)]
    assert [inventory.individually(calls[n]) for n in (1, 10)] == [Ok(), NO_STOCK]
    assert inventory.individually(calls[0]).reason.startswith("out_of_stock: violates")
    assert inventory.store.stock() == (896, 104, 0)


@dataclass
class Order:
    lines: list[Pieces]


@on([SHARING_SQLITE, *SERVERS])
def test_group_commits_all_lines_of_a_call_or_none(inventory: Inventory) -> None:
    @inventory.participant.tcc("order", request=Order)
    class Place:
        try_ = statement(Reserve.try_.declared.sql, each="lines", refuse="no")
        confirm = statement("UPDATE stock SET sold = sold + 1", rows=2)
        cancel = statement("UPDATE stock SET sold = 99", rows=(0, 1))

    def order(xid: str, *lines: Any, operation: str = "try") -> IncomingCall:
        return call(operation, xid, {"lines": lines}, "order")

    assert inventory.answers(order("first", B)) == [Ok()]
    many = {"sku": "b", "n": 11}
    tries = [order("half", TWO, many), order("all", B, TWO, B), order("none", many)]

    half, none = Refused("no: lines[1] (sku=b)"), Refused("no: lines[0] (sku=b)")
    assert inventory.together(*tries) == [half, Ok(), none]
    assert frozen(inventory) == [2, 3]
    ends = order("first", operation="cancel"), order("all", operation="confirm")
    assert inventory.together(*ends) == [RUN_INDIVIDUALLY, Ok()]
    assert inventory.sql("SELECT sold FROM stock") == [(1,), (1,)]


@pytest.fixture
def threads(monkeypatch: pytest.MonkeyPatch) -> Iterator[ThreadPoolExecutor]:
    """Threads for groups, which wait for locks as long as a test needs."""
    monkeypatch.setattr(rows, "SHORT_LOCK_WAIT_MS", int(SECONDS_MAX * 1000))
    with ThreadPoolExecutor() as executor:
        yield executor


def wait_for_waiters(inventory: Inventory, count: int) -> None:
    query = "pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()"
    if inventory.fence.dialect != "postgresql":
        query = (
            "information_schema.innodb_trx JOIN information_schema.processlist"
            " ON id = trx_mysql_thread_id WHERE trx_state = 'LOCK WAIT' AND db = DATABASE()"
        )
    # InnoDB refreshes its table only after 0.1 s without a reader.
    wait_until(lambda: len(inventory.sql(f"SELECT 1 FROM {query}")) == count, period_s=0.15)


@on(SERVERS)
def test_cancel_waits_for_the_group_of_its_try(inventory: Inventory, threads: Any) -> None:
    with inventory.store.observer.begin() as other:
        other.exec_driver_sql("UPDATE stock SET sold = 1 WHERE sku = 'b'")
        tries = threads.submit(inventory.together, call("try", "x"), call("try", "y", B))
        wait_for_waiters(inventory, 1)
        cancels = threads.submit(inventory.answers, call("cancel", "x"), call("cancel", "z"))
        wait_for_waiters(inventory, 2)

    assert tries.result() == cancels.result() == [Ok()] * 2
    late = inventory.answers(call("try", "x"), call("try", "z"))
    assert list(map(refused_by, late)) == ["ALREADY_CANCELLED"] * 2
    assert frozen(inventory) == [0, 1]


@on(SERVERS)
def test_group_commits_nothing_as_a_deadlock_victim(
    inventory: Inventory, threads: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "trypact.fence")
    inventory.sql("INSERT INTO stock VALUES ('c', 10, 0, 0), ('d', 10, 0, 0)")
    calls = [call("try", sku, {"sku": sku, "n": 1}) for sku in "abcd"]
    lock = "UPDATE stock SET sold = sold + 1 WHERE sku = '{}'".format
    with inventory.store.observer.begin() as other:
        # PostgreSQL aborts the session that checks first, and InnoDB the one with fewer changes.
        if inventory.fence.dialect == "postgresql":
            other.exec_driver_sql("SET LOCAL deadlock_timeout = '1h'")
        for _ in range(50):
            other.exec_driver_sql(lock("c"))
        with inventory.store.observer.begin() as gate:
            gate.exec_driver_sql(lock("b"))
            group = threads.submit(inventory.together, *calls)
            wait_for_waiters(inventory, 1)
            winner = threads.submit(other.exec_driver_sql, lock("a"))
            wait_for_waiters(inventory, 2)
        winner.result()

    assert group.result() == [RUN_INDIVIDUALLY] * 4
    assert "deadlock" in caplog.text.lower()
    assert frozen(inventory) == [0] * 4
    assert inventory.together(*calls) == [Ok()] * 4
    assert frozen(inventory) == [1] * 4


@pytest.mark.parametrize("name", SERVERS)
def test_group_takes_effect_once_when_its_commit_or_the_reply_is_lost(
    name: str, request: pytest.FixtureRequest, tmp_path: Path
) -> None:
    proxy = ProxyThread(request.getfixturevalue(f"{server_of(name)}_server").port)
    request.addfinalizer(proxy.close)
    inventory = Inventory(open_store(name, request, tmp_path, proxy.proxy.url, "READ COMMITTED"))
    request.addfinalizer(inventory.store.close)
    # New connections commit and read their level, so the cut waits for the group's clock.
    fence, marker = inventory.fence, b"\x03COMMIT" if name in MYSQL_FAMILY else b"COMMIT"
    clock = fence.now

    for sold, cut in ((2, Cut.REPLY), (4, Cut.REQUEST)):
        inventory.together(call("try", f"x{sold}"))
        calls = [call("confirm", f"x{sold}"), call("try", f"y{sold}", B)]
        fence.now = lambda cut=cut: (proxy.cut(marker, cut), clock())[1]
        assert inventory.together(*calls) == [RUN_INDIVIDUALLY] * 2
        fence.now = clock
        wait_until(lambda: inventory.store.stock()[2] == 2)

        assert inventory.answers(*calls) == [Ok()] * 2
        assert inventory.store.stock() == (10 - sold, 0, sold)
    assert (proxy.proxy.cuts, frozen(inventory)) == (2, [0, 2])


@on(ENGINES)
def test_group_writes_nothing_when_its_driver_is_in_autocommit(inventory: Inventory) -> None:
    @sa.event.listens_for(inventory.store.engine, "checkout")
    def switch(driver: Any, *_: Any) -> None:
        (getattr(driver, "set_autocommit", None) or driver.autocommit)(True)

    assert inventory.together(call("try", "x"), call("cancel", "y")) == [RUN_INDIVIDUALLY] * 2
    assert "autocommit" in str(inventory.individually(call("try", "x")))
    assert inventory.sql("SELECT xid FROM trypact_fence") == []


@on(ENGINES)
def test_fence_logs_once_that_its_isolation_level_prevents_groups(
    inventory: Inventory, caplog: pytest.LogCaptureFixture
) -> None:
    inventory.store.engine.update_execution_options(isolation_level="REPEATABLE READ")

    for _ in range(2):
        assert inventory.together(call("try", "x"), call("try", "y")) == [RUN_INDIVIDUALLY] * 2

    (message,) = caplog.messages
    assert "REPEATABLE READ" in message
    assert "isolation_level='READ COMMITTED'" in message
