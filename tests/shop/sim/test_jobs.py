"""The periodic jobs of the shop, on virtual time."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from sqlalchemy import Engine, create_engine
from trypact_shop.participants.inventory.jobs import check_stock
from trypact_shop.participants.order.jobs.periodic import delete_old_logs, end_pending_orders
from trypact_shop.participants.payment.jobs import compare_bills
from trypact_shop.participants.payment.lost_callbacks import TradeQueries
from trypact_shop.participants.warehouse.jobs import pack_by_time
from trypact_shop.participants.warehouse.packing import Packer

from tests.support.virtual_loop import StandaloneLoop

pytestmark = pytest.mark.long

# Each round fails at its database, before it needs another service.
UNUSED: Any = None
JOBS: dict[str, Callable[[Engine], Coroutine[None, None, None]]] = {
    "stock": lambda engine: check_stock(engine, UNUSED, 1),
    "pending orders": lambda engine: end_pending_orders(engine, UNUSED),
    "logs": delete_old_logs,
    "bills": lambda engine: compare_bills(engine, {}, lambda: 0),
    "trades": lambda engine: TradeQueries(engine, {}, lambda: 0).run_periodically(1),
    "packing": lambda engine: pack_by_time(Packer(engine, UNUSED), 1),
}


@pytest.mark.one_case
@pytest.mark.parametrize("name", JOBS)
def test_job_continues_after_an_unexpected_exception(
    name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        rounds = asyncio.Semaphore(0)

        def connect(engine: Engine) -> None:
            rounds.release()
            raise ZeroDivisionError

        monkeypatch.setattr(Engine, "connect", connect)
        job = asyncio.create_task(JOBS[name](create_engine("sqlite://")))
        for _ in range(2):
            await rounds.acquire()
        assert not job.done()

    with asyncio.Runner(loop_factory=lambda: StandaloneLoop(random.Random(1))) as runner:
        runner.run(scenario())

    assert "ZeroDivisionError" in caplog.text
