"""Each call of a batch with `shares_commit` takes effect once after a fault in that batch."""

from asyncio import CancelledError
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from trypact import Call, Refuse
from trypact._call import Ok, Refused
from trypact._database import deadline
from trypact.fence._rules import RUN_INDIVIDUALLY

from tests.sdk.fence.inventory import Inventory, call
from tests.sdk.fence.marked import FORMS, in_forms, marked, remove_time_limits, run_sql
from tests.sdk.fence.proxy_thread import ProxyThread
from tests.sdk.fence.stock import MYSQL_FAMILY, open_store, server_of
from tests.support.servers.proxy import Cut

ANSWERS = [Ok(), Ok(), Refused("no"), Ok(), Ok()]
ALL_ALONE = [RUN_INDIVIDUALLY] * len(ANSWERS)


class Sales:
    """A batch of a Confirm, a Try, a refused Try, a Try that meets the fault, and a Cancel.

    Each operation adds another power of ten to one number, which therefore counts all effects.
    """

    BEFORE = 2
    AFTER = 114

    def __init__(self, inventory: Inventory, handle: str) -> None:
        self.inventory = inventory
        self.fault: Callable[[Any], object] = lambda handle: None
        one = marked(inventory, handle, self._handle)
        inventory.participant.tcc("sell")(SimpleNamespace(try_=one, confirm=one, cancel=one))
        earlier = [call("try", xid, 1, "sell") for xid in ("confirmed", "cancelled")]
        assert inventory.together(*earlier) == [Ok(), Ok()]
        self.calls = [
            call("confirm", "confirmed", 1, "sell"),
            *(call("try", xid, 1, "sell") for xid in ("tried", "refused", "faulty")),
            call("cancel", "cancelled", 1, "sell"),
        ]

    def _handle(self, call: Call[Any], handle: Any) -> None:
        step = {"try": 1, "confirm": 10, "cancel": 100}[call.operation]
        run_sql(handle, f"UPDATE stock SET sold = sold + {step} WHERE sku = 'a'")
        if call.xid == "refused":
            raise Refuse("no")
        if call.xid == "faulty":
            self.fault(handle)

    def run_batch(self, fault: Callable[[Any], object]) -> list[Any]:
        """Return the results of the batch, in whose fourth handler a fault occurs."""
        self.fault = fault
        try:
            return self.inventory.together(*self.calls)
        finally:
            self.fault = lambda handle: None

    def sold(self) -> int:
        """Wait until no transaction holds the row, and return its number."""
        return int(self.inventory.sql("SELECT sold FROM stock WHERE sku = 'a' FOR UPDATE")[0][0])

    def assert_retries_take_effect_once(self, *, has_committed: bool = False) -> None:
        assert self.sold() == (self.AFTER if has_committed else self.BEFORE)
        assert self.inventory.answers(*self.calls) == ANSWERS
        assert self.inventory.answers(*self.calls) == ANSWERS
        assert self.sold() == self.AFTER


@pytest.fixture(autouse=True)
def _without_time_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    remove_time_limits(monkeypatch)


@pytest.fixture
def proxy(request: pytest.FixtureRequest, name: str) -> Iterator[ProxyThread]:
    proxy = ProxyThread(request.getfixturevalue(f"{server_of(name)}_server").port)
    yield proxy
    proxy.close()


@pytest.fixture
def behind_proxy(
    request: pytest.FixtureRequest, name: str, proxy: ProxyThread, tmp_path: Path
) -> Iterator[Inventory]:
    store = open_store(name, request, tmp_path, proxy.proxy.url, "READ COMMITTED")
    yield Inventory(store)
    store.close()


@in_forms(FORMS)
def test_batch_leaves_no_trace_when_a_handler_is_interrupted(
    inventory: Inventory, handle: str
) -> None:
    def interrupt(handle: Any) -> None:
        raise CancelledError

    sales = Sales(inventory, handle)

    with pytest.raises(CancelledError):
        sales.run_batch(interrupt)

    sales.assert_retries_take_effect_once()


@pytest.mark.parametrize(("name", "handle"), FORMS)
@pytest.mark.parametrize("lost", ["commit", "reply to commit", "statement"])
def test_batch_takes_effect_once_when_its_connection_is_lost(
    behind_proxy: Inventory, proxy: ProxyThread, name: str, handle: str, lost: str
) -> None:
    def cut(handle: Any) -> None:
        if lost == "statement":
            proxy.cut(b"4711", Cut.REPLY)
            run_sql(handle, "SELECT 4711")
        else:
            commit = b"\x03COMMIT" if name in MYSQL_FAMILY else b"COMMIT"
            proxy.cut(commit, Cut.REQUEST if lost == "commit" else Cut.REPLY)

    sales = Sales(behind_proxy, handle)

    assert sales.run_batch(cut) == ALL_ALONE

    assert proxy.proxy.cuts == 1
    has_committed = lost == "reply to commit"
    if not has_committed:
        # The rows stay locked until the server notices the lost connection.
        proxy.close_connections()
    sales.assert_retries_take_effect_once(has_committed=has_committed)


@in_forms(FORMS)
def test_frozen_batch_loses_its_locks_and_commits_nothing_when_it_continues(
    inventory: Inventory, handle: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen_by_others = []

    def freeze(handle: Any) -> None:
        # On a thread, because a handler that uses another connection leaves its batch.
        with ThreadPoolExecutor() as other:
            seen_by_others.append(other.submit(sales.sold).result())

    sales = Sales(inventory, handle)
    with monkeypatch.context() as frozen:
        # A frozen process closes no socket, so only the server's limit ends the transaction.
        frozen.setattr(deadline, "_shut_down", lambda session: None)
        frozen.setattr("trypact._participant.calls.forms.TURN_MAX_MS", 1_000)
        assert sales.run_batch(freeze) == ALL_ALONE

    # On a very busy machine, the server may end the transaction before the freeze.
    assert seen_by_others in ([Sales.BEFORE], [])
    sales.assert_retries_take_effect_once()


@in_forms(FORMS)
def test_batch_gives_up_its_rows_when_a_handler_waits_for_a_locked_row(
    inventory: Inventory, handle: str, caplog: pytest.LogCaptureFixture
) -> None:
    inventory.sql("CREATE TABLE seat (id INT PRIMARY KEY)")
    inventory.sql("INSERT INTO seat VALUES (1)")
    lock = "SELECT id FROM seat FOR UPDATE"
    sales = Sales(inventory, handle)

    with inventory.store.observer.begin() as other:
        run_sql(other, lock)
        assert sales.run_batch(lambda handle: run_sql(handle, lock)) == ALL_ALONE
        sales.assert_retries_take_effect_once()

    assert "and runs again; its handler has shares_commit, which suits" in caplog.text
