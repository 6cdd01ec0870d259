"""The participants of the case `features`, whose handlers do no work of their own.

python -m tests.bench.features.services shop|payments|readers|tenants DATABASE_URL COORDINATOR SIZE
"""

import asyncio
import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path

import sqlalchemy as sa
import trypact
from trypact import Participant, batch_handler, fence

# While the file that this variable names exists, the shop refuses its Confirms.
BROKEN = "BENCH_BROKEN"
READY = "all participants are registered"


def fence_at(url: str) -> fence.SqlAlchemyFence:
    created = fence.SqlAlchemyFence(fence.postgresql_engine(url))
    created.create_tables()
    return created


def shop(url: str, _: int) -> Iterator[Participant]:
    """A Try refuses a payload with `refuse`, and has `echo` as its result."""
    participant = Participant("shop", fence=fence_at(url))

    def answer(request):
        return trypact.Refuse("sold_out") if request.get("refuse") else request.get("echo")

    class Step:
        try_ = batch_handler(lambda self, calls, db: [answer(each.request) for each in calls])
        cancel = batch_handler(lambda self, calls, db: None)

    class Take(Step):
        @batch_handler
        def confirm(self, calls, db):
            is_broken = Path(os.environ[BROKEN]).exists()
            return [trypact.Refuse("gone")] * len(calls) if is_broken else None

    participant.tcc("take", request=dict)(Take)
    participant.saga("step", request=dict)(Step)
    participant.message("remind", request=dict)(batch_handler(lambda calls, db: None))
    yield participant


def payments(url: str, _: int) -> Iterator[Participant]:
    """A payment is pending with its page, and paid when it runs again. `notify` has a limit."""
    participant = Participant("payments", fence=fence.ExternalFence(fence_at(url)), workers=64)

    @participant.saga("pay", request=dict)
    class Pay:
        def try_(self, call, effect):
            return call.try_result() or trypact.Pending({"url": f"/pay/{call.xid}"})

        def cancel(self, call, effect):
            pass

    participant.message("pay_out", request=dict)(lambda call, effect: None)
    # The rate is above the capacity, so that a load measures the limit's cost and not its pauses.
    limit = trypact.RateLimit("provider", per_second=5000)
    participant.message("notify", request=dict, rate_limit=limit)(lambda call, effect: None)
    yield participant


def readers(url: str, size: int) -> Iterator[Participant]:
    shared = fence_at(url)
    for number in range(size):
        participant = Participant(f"reader{number}", fence=shared)
        read = batch_handler(lambda calls, db: None)
        participant.subscribe("order.paid", request=dict, verb="read")(read)
        yield participant


def tenants(url: str, size: int) -> Iterator[Participant]:
    """The guide's bank, with a schema for each tenant, and a limit that covers all of them."""
    idle_limit, fences = fence.IdleLimit(engines=size), {}
    for name in (f"t{number}" for number in range(size)):
        engine = sa.create_engine(
            url.replace("postgresql:", "postgresql+psycopg:"),
            pool_size=1,
            connect_args={"options": f"-csearch_path={name}"},
        )
        with engine.begin() as connection:
            connection.execute(sa.text(f"CREATE SCHEMA {name}"))
        engine.dispose()
        fences[name] = fence.SqlAlchemyFence(idle_limit.add(engine))
        fences[name].create_tables()
    bank = Participant("bank", fence=fences, database=lambda call: call.metadata["tenant"])

    @bank.saga("debit", request=dict)
    class Debit:
        def try_(self, call, db):
            pass

        def cancel(self, call, db):
            pass

    yield bank


async def serve(service: str, url: str, coordinator: str, size: str) -> None:
    create = {each.__name__: each for each in (shop, payments, readers, tenants)}[service]
    async with contextlib.AsyncExitStack() as stack:
        for participant in list(create(url, int(size))):
            server = await stack.enter_async_context(participant.serve(coordinator=coordinator))
            await server.wait_registered()
        print(READY)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(serve(*sys.argv[1:]))
