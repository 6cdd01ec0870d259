"""Only a fault of the handler is reported as HANDLER_FAILED, which makes a Try fail early."""

import logging
import socket
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from trypact._call import IncomingCall
from trypact._diagnostics.outage_log import OutageLog
from trypact._enums import Kind, Operation
from trypact._participant.calls.answers import to_wire
from trypact._participant.calls.coordinator_clock import CoordinatorClock
from trypact._participant.handlers.actions import Actions
from trypact.v1.transaction_pb2 import FAILURE_HANDLER_FAILED

from tests.sdk.fence.stock import LOCKING, MYSQL_FAMILY, Shop, open_store
from tests.support.databases import execute

pytestmark = pytest.mark.long


@pytest.fixture(params=LOCKING)
def store(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def shop(store: str, request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Shop]:
    opened = Shop(open_store(store, request, tmp_path))
    yield opened
    opened.close()


def counts(shop: Shop, handler: Callable[[Any], object]) -> bool:
    """Whether the coordinator would count the failure of a Try for its default budget."""
    try:
        answer = shop.run("try", handler)
    except Exception as error:
        call = IncomingCall("x", "b", "inventory.reserve", Kind.TCC, Operation.TRY)
        sent = to_wire(
            error, call, Actions("inventory"), CoordinatorClock(), OutageLog(logging.getLogger())
        )
        return sent.error.failure == FAILURE_HANDLER_FAILED
    pytest.fail(f"the answer is {answer}")


def wrapping(statement: str, handle: Any) -> None:
    try:
        execute(handle, statement)
    except Exception as error:
        raise RuntimeError("the repository has failed") from error


def lock_errors(store: str) -> list[str]:
    """Return statements for which the server reports a deadlock and a lock timeout."""
    if "sqlite" in store:
        return []  # The fence has the only lock before the handler starts.
    if store in MYSQL_FAMILY:
        return [f"SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = {number}" for number in (1213, 1205)]
    return [f"DO $$ BEGIN RAISE SQLSTATE '{state}'; END $$" for state in ("40P01", "55P03")]


def test_bugs_of_a_handler_count_but_outages_and_locks_do_not(shop: Shop, store: str) -> None:
    assert counts(shop, lambda handle: {0: 0}[1213])
    assert counts(shop, lambda handle: execute(handle, "SELECT missing FROM stock"))
    assert counts(shop, lambda handle: execute(handle, "ROLLBACK"))

    assert not counts(shop, lambda handle: socket.create_connection(("127.0.0.1", 1)))
    for statement in lock_errors(store):
        assert not counts(shop, partial(execute, statement=statement))
        assert not counts(shop, partial(wrapping, statement))
