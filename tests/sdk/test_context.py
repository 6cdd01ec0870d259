"""The logging context and its integrations."""

import asyncio
import contextvars
import logging
import threading
from typing import Any

import pytest
import structlog
from trypact._enums import Operation
from trypact.instrumentation import Context, LogFilter, add_context, bound, current

TRY = Context("17", "stock", "inventory.reserve", Operation.TRY)


def record() -> logging.LogRecord:
    return logging.LogRecord("shop", logging.INFO, __file__, 1, "held", None, None)


def test_context_is_bound_inside_its_block_only() -> None:
    assert current() is None
    with bound(Context("16")):
        with bound(TRY):
            assert current() == TRY
        assert current() == Context("16")
    assert current() is None


def test_context_is_reset_when_the_block_raises() -> None:
    with pytest.raises(RuntimeError), bound(TRY):
        raise RuntimeError
    assert current() is None


async def test_context_is_inherited_by_child_tasks() -> None:
    barrier = asyncio.Barrier(2)

    async def child() -> Context | None:
        return current()

    async def run(xid: str) -> Context | None:
        with bound(Context(xid)):
            await barrier.wait()
            return await asyncio.create_task(child())

    assert await asyncio.gather(run("a"), run("b")) == [Context("a"), Context("b")]
    assert current() is None


def test_context_needs_copy_context_in_threads() -> None:
    contexts: list[Context | None] = []
    with bound(TRY):
        copied = contextvars.copy_context()
        threads = [
            threading.Thread(target=lambda: contexts.append(current())),
            threading.Thread(target=copied.run, args=(lambda: contexts.append(current()),)),
        ]
        for thread in threads:
            thread.start()
            thread.join()
    assert contexts == [None, TRY]


def test_log_filter_adds_context_fields_to_records() -> None:
    inside, outside = record(), record()
    with bound(TRY):
        assert LogFilter().filter(inside)
    assert LogFilter().filter(outside)

    layout = logging.Formatter("%(xid)s/%(branch_id)s/%(action)s/%(operation)s %(message)s")
    assert layout.format(inside) == "17/stock/inventory.reserve/try held"
    assert layout.format(outside) == "/// held"


def test_log_filter_keeps_existing_fields() -> None:
    own: Any = record()
    own.xid = "mine"
    with bound(TRY):
        LogFilter().filter(own)
    assert (own.xid, own.branch_id) == ("mine", "stock")


def test_structlog_processor_adds_non_empty_context_fields() -> None:
    log = structlog.wrap_logger(
        structlog.testing.CapturingLogger(), processors=[add_context], wrapper_class=None
    )
    with bound(Context("17")):
        log.info("paid", branch_id="mine")
    with bound(TRY):
        log.info("held")
    log.info("idle")

    events = [call.kwargs for call in log._logger.calls]
    assert events[0] == {"event": "paid", "xid": "17", "branch_id": "mine"}
    assert events[1]["operation"] == "try"
    assert events[1]["action"] == "inventory.reserve"
    assert events[2] == {"event": "idle"}
