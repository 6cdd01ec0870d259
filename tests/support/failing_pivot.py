"""A participant of the SDK whose refunds keep failing, as the pivots of returns."""

from collections.abc import Callable
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any, Self

import trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.v1 import initiator_pb2
from trypact_coordinator.core.transaction import Transaction

from tests.support.harness import SAGA, Harness, branch
from tests.support.waiting import SECONDS_MAX, until


def rejected(call: trypact.Call[Any]) -> object:
    raise RuntimeError("400: the payment is already refunded")


class Refunds(AsyncExitStack):
    """Serves `payments.local` and `payments.external`, and the reservation `payments.stock`.

    Attributes:
        handler: of both refunds.
        runs: the number of their runs.
        stock: the operations of the reservation.
    """

    def __init__(self, harness: Harness, folder: Path) -> None:
        super().__init__()
        self.harness = harness
        self.handler: Callable[[trypact.Call[Any]], object] = rejected
        self.runs = 0
        self.stock: list[str] = []
        self.engine = sqlite_engine(folder / "payments.db")
        self.fence = SqlAlchemyFence(self.engine)
        self.fence.create_tables()
        self.participant = payments = trypact.Participant("payments", fence=self.fence)

        def refund(call: trypact.Call[Any], handle: Any) -> object:
            self.runs += 1
            return self.handler(call)

        def stock(call: trypact.Call[Any], connection: Any) -> None:
            self.stock.append(str(call.operation))

        options: dict[str, Any] = {
            "compensation": False,
            "handler": refund,
            "call_timeout": SECONDS_MAX,
        }
        payments.saga("local", **options)
        payments.external().saga("external", **options)
        handlers = dict.fromkeys(("try_", "confirm", "cancel"), staticmethod(stock))
        reservation: Any = type("Stock", (), handlers)
        payments.tcc("stock")(reservation)

    async def __aenter__(self) -> Self:
        self.callback(self.engine.dispose)
        await self.harness.coordinator.registration.remove_instance("inventory", "inventory-1")
        serving = self.participant.serve(coordinator=self.harness.server.address)
        await (await self.enter_async_context(serving)).wait_registered()
        return self

    async def start(self, verb: str = "external", xid: str = "x", *, waits: bool = True) -> None:
        """Start a return, and by default wait until it is stuck."""
        refund = branch("refund", SAGA, action=f"payments.{verb}", pivot=True, after=["stock"])
        stock = branch("stock", action="payments.stock")
        await self.harness.execute(
            stock, refund, xid=xid, wait_until=initiator_pb2.WAIT_UNTIL_BEGUN
        )
        if waits:
            await self.until(lambda tx: tx.stuck, xid)

    async def until(
        self, condition: Callable[[Transaction], object], xid: str = "x"
    ) -> Transaction:
        """Return the transaction when a condition holds."""
        get = self.harness.coordinator.initiators.get

        async def holds() -> bool:
            return bool(condition(await get(xid)))

        await until(holds)
        return await get(xid)
