"""RetryOnReconnect: which searches a reconnect starts."""

import asyncio

import pytest
from msgspec.structs import replace
from trypact_coordinator.core.events import RetryCommand
from trypact_coordinator.core.transaction import (
    AnswerKind,
    Branch,
    BranchState,
    Role,
    Spec,
    State,
    Transaction,
)
from trypact_coordinator.ports import Page, Query
from trypact_coordinator.runtime.dispatch import retry_on_reconnect
from trypact_coordinator.runtime.dispatch.retry_on_reconnect import RetryOnReconnect

from tests.unit.runtime.scripted import SECOND, branch


async def test_reconnect_during_retries_starts_another_search() -> None:
    searches: asyncio.Queue[str] = asyncio.Queue()
    gate = asyncio.Event()

    async def find(query: Query, cursor: str, limit: int) -> Page:
        searches.put_nowait(query.participant)
        await gate.wait()
        return Page((), "")

    async def run_command(xid: str, command: RetryCommand) -> Transaction:
        raise AssertionError

    retries = RetryOnReconnect(find, run_command, lambda: 0, lambda name: True, 256)
    retries.on_reconnect("inventory")
    assert await searches.get() == "inventory"
    retries.on_reconnect("inventory")
    retries.on_reconnect("inventory")
    gate.set()
    assert await searches.get() == "inventory"
    while retries._tasks:
        await asyncio.wait(retries._tasks.values())

    assert searches.empty()
    await retries.close()


async def test_branch_is_retried_when_its_call_times_out_after_the_reconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The call was sent to the former process, which lost its network."""
    monkeypatch.setattr(retry_on_reconnect, "ANSWER_DELAY_US", 0)
    times_out_at = 5 * SECOND
    called = Branch(branch(), Role.TCC, BranchState.CONFIRMING, 9, True, times_out_at)
    failed = replace(called, in_flight=False, due_at=60 * SECOND, last_answer=AnswerKind.UNKNOWN)
    found = [called, failed]
    retried = asyncio.Queue[str]()

    async def find(query: Query, cursor: str, limit: int) -> Page:
        return Page((transaction(found.pop(0)),), "")

    async def run_command(xid: str, command: RetryCommand) -> Transaction:
        retried.put_nowait(xid)
        return transaction(failed)

    retries = RetryOnReconnect(find, run_command, lambda: times_out_at, lambda name: True, 256)
    retries.on_reconnect("inventory")

    assert await retried.get() == "x"
    await retries.close()


async def test_branch_is_not_retried_again_after_a_later_call_has_failed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The participant failed again, so its back-off applies."""
    monkeypatch.setattr(retry_on_reconnect, "ANSWER_DELAY_US", 0)
    called = Branch(branch(), Role.TCC, BranchState.CONFIRMING, 9, True, 5 * SECOND)
    failed = replace(
        called, attempt=10, in_flight=False, due_at=60 * SECOND, last_answer=AnswerKind.UNKNOWN
    )
    found = [called, failed]

    async def find(query: Query, cursor: str, limit: int) -> Page:
        return Page((transaction(found.pop(0)),), "")

    async def run_command(xid: str, command: RetryCommand) -> Transaction:
        raise AssertionError

    retries = RetryOnReconnect(find, run_command, lambda: 5 * SECOND, lambda name: True, 256)
    retries.on_reconnect("inventory")
    await asyncio.gather(*retries._tasks.values())

    assert not found


def transaction(of: Branch) -> Transaction:
    return Transaction(Spec("x", "test", 60_000, b""), (of,), SECOND, SECOND, State.CONFIRMING)
