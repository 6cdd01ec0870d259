"""`Participant.external`: external steps beside the local handlers of one participant."""

import asyncio
import threading

import pytest
import trypact
from sqlalchemy import Connection
from trypact import Pending, saga, tcc
from trypact._call import IncomingCall, Ok
from trypact._enums import Kind, Operation
from trypact._participant.calls.scheduler import Scheduler
from trypact.fence import Effect, EffectState, SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, StandIn

ORDER = [tcc("shop.place"), saga("shop.pay", after=["place"])]


@pytest.fixture
def new_fence(tmp_path):
    engines = []

    def new_fence(name="shop"):
        engines.append(sqlite_engine(tmp_path / f"{name}.db"))
        fence = SqlAlchemyFence(engines[-1])
        fence.create_tables()
        return fence

    yield new_fence
    for engine in engines:
        engine.dispose()


class Shop:
    """Records the second argument of each call. The provider's responses are all lost."""

    def __init__(self, **arguments):
        self.participant = trypact.Participant("shop", **arguments)
        self.placed = []
        self.paid = []
        shop = self

        @self.participant.tcc("place")
        class Place:
            def try_(self, call, connection):
                shop.placed.append(connection)

            confirm = cancel = try_

        @self.participant.external().saga("pay")
        class Pay:
            def try_(self, call, effect):
                shop.paid.append((call.operation, effect))
                raise TimeoutError

            def cancel(self, call, effect):
                shop.paid.append((call.operation, effect))


@pytest.mark.parametrize("has_tenants", [False, True])
async def test_external_step_is_cancelled_although_its_try_never_succeeded(new_fence, has_tenants):
    if has_tenants:
        shop = Shop(fence={"a": new_fence("a"), "b": new_fence("b")}, database=lambda call: "b")
    else:
        shop = Shop(fence=new_fence())

    async with Environment([shop.participant]) as env:
        with pytest.raises(trypact.TransactionCancelled):
            await env.execute("order", ORDER)
        assert await env.run_until_idle() == []

    assert [isinstance(each, Connection) for each in shop.placed] == [True, True]
    assert all(isinstance(effect, Effect) for _, effect in shop.paid)
    first, *_, last = [(operation, effect.state) for operation, effect in shop.paid]
    assert first == (Operation.TRY, EffectState.NOTHING)
    assert last == (Operation.CANCEL, EffectState.UNKNOWN)


async def test_stand_in_replaces_one_action_of_a_listed_participant_for_one_test(new_fence):
    shop = Shop(fence=new_fence())
    answers = [Pending("page"), "paid"]
    payments = StandIn("shop.pay", lambda order: answers.pop(0))

    async with Environment([shop.participant, payments]) as env:
        assert (await env.execute("order", ORDER)).result("pay") == "paid"
        await env.run_until_idle()
    assert (len(shop.placed), shop.paid) == (2, [])

    async with Environment([shop.participant]) as env:
        with pytest.raises(trypact.TransactionCancelled):
            await env.execute("order", ORDER)
    assert shop.paid


async def test_slow_provider_does_not_occupy_the_workers_of_local_handlers(new_fence):
    shop = trypact.Participant("shop", fence=new_fence(), workers=1, external_workers=3)
    are_all_waiting = threading.Barrier(4, timeout=30)

    def wait_for_the_others(call, handle):
        are_all_waiting.wait()

    shop.external().message("mail", handler=wait_for_the_others)
    shop.message("note", handler=lambda call, connection: None)
    scheduler = Scheduler(shop.runner, asyncio.get_running_loop())

    def submit(xid, verb):
        answer = asyncio.get_running_loop().create_future()
        call = IncomingCall(xid, verb, f"shop.{verb}", Kind.MESSAGE, Operation.DELIVER)
        scheduler.submit(call, answer.set_result)
        return answer

    mails = [submit(f"order-{n}", "mail") for n in range(3)]
    assert await submit("order-3", "note") == Ok()
    assert not any(mail.done() for mail in mails)
    await asyncio.to_thread(are_all_waiting.wait)

    assert await asyncio.gather(*mails) == [Ok()] * 3
    await scheduler.close()


def test_external_step_cannot_be_a_statement(new_fence):
    shop = trypact.Participant("shop", fence=new_fence())

    with pytest.raises(TypeError, match="cannot run a statement"):
        shop.external().message("mail", handler=trypact.statement("DELETE FROM mail"))
