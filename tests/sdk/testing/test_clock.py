"""A checkout with stand-ins on virtual time. `trypact dev --for-test` has the same cases."""

import pytest
from trypact import (
    Participant,
    Pending,
    Reserved,
    RetryLater,
    SagaAction,
    TccAction,
    Topic,
    errors,
    message,
    saga,
    tcc,
)
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.outbox import Outbox
from trypact.testing import Environment, StandIn


class Shop:
    def __init__(self):
        self.paid = set()
        self.polls = self.credit_calls = 0
        self.holds = StandIn("shop.hold")
        self.reminders = StandIn("mail.remind")
        self.env = Environment(
            [
                self.holds,
                self.reminders,
                StandIn("shop.seat", lambda _: Reserved(None, expires_in=600)),
                StandIn("bank.pay", self.pay),
                StandIn("bank.credit", self.credit),
            ]
        )

    def pay(self, xid):
        self.polls += 1
        return None if xid in self.paid else Pending("page")

    def credit(self, request):
        self.credit_calls += 1
        raise RetryLater(after=60)

    async def order(self, xid, minutes=30, hold="shop.hold"):
        branches = [tcc(hold, xid, id="hold"), saga("bank.pay", xid, after=["hold"])]
        await self.env.execute("o", branches, xid=xid, timeout=minutes * 60, wait_until="pending")

    async def state(self, xid):
        return (await self.env.get(xid)).state


@pytest.fixture
async def shop():
    shop = Shop()
    async with shop.env:
        yield shop


async def test_advance_expires_only_the_unpaid_order_and_only_at_its_deadline(shop):
    await shop.order("unpaid")
    await shop.order("lost")
    shop.paid.add("lost")

    await shop.env.advance(minutes=29)
    assert await shop.state("unpaid") == "trying"
    await shop.env.advance(minutes=1)

    assert (shop.holds.of("cancel"), shop.holds.of("confirm")) == (["unpaid"], ["lost"])


async def test_advance_runs_each_retry_and_each_timer(shop):
    await shop.env.execute("o", [tcc("bank.credit")], timeout=20 * 60, wait_until="begun")
    await shop.env.execute("o", [message("mail.remind", 7, delay=45 * 60)])

    await shop.env.advance(minutes=31)
    assert (shop.credit_calls, shop.reminders.of("deliver")) == (20, [])
    await shop.env.advance(minutes=14)

    assert shop.reminders.of("deliver") == [7]


async def test_reservation_of_a_later_order_expires_on_virtual_time(shop):
    await shop.env.advance(days=1)
    await shop.order("seated", 5, "shop.seat")
    await shop.env.advance(minutes=4)

    with pytest.raises(errors.NotExtendable):
        await shop.env.extend("seated", 12 * 60)
    await shop.env.extend("seated", 9 * 60)

    await shop.env.advance(minutes=4)
    assert await shop.state("seated") == "trying"
    await shop.env.advance(minutes=1)
    assert await shop.state("seated") == "cancelled"


async def test_advance_by_zero_runs_the_call_of_each_wake(shop):
    await shop.order("woken")

    for wakes in (1, 2, 3):
        await shop.env.wake("woken", "bank.pay")
        await shop.env.advance()
        assert shop.polls == 1 + wakes


async def test_advance_by_zero_runs_the_cancels_of_a_withdrawn_order(shop):
    await shop.order("withdrawn")
    await shop.env.cancel("withdrawn")

    await shop.env.advance()

    assert await shop.state("withdrawn") == "cancelled"


async def test_stand_in_counts_a_branch_once_when_its_reply_is_lost(shop):
    shop.env.faults("shop.hold", "confirm").lose_reply()

    await shop.env.execute("o", [tcc("shop.hold", 1)])

    assert [shop.holds.of(each) for each in ("try", "confirm", "cancel")] == [[1], [1], []]


STATUS = Topic("order.status", request=str)


@pytest.fixture
def engine(tmp_path):
    engine = sqlite_engine(tmp_path / "orders.db")
    SqlAlchemyFence(engine).create_tables()
    with engine.begin() as connection:
        Outbox().create_tables(connection)
    yield engine
    engine.dispose()


def publish(engine, *statuses):
    with engine.begin() as connection:
        for status in statuses:
            Outbox().publish(connection, STATUS, "17", status)


async def test_advance_relays_an_event_at_the_virtual_time_of_its_handler(engine):
    orders = Participant("orders", fence=SqlAlchemyFence(engine))
    orders.message("remind")(lambda call, db: Outbox().publish(db, STATUS, "17", "reminded"))
    minutes = []
    mail = StandIn("mail.send", lambda _: minutes.append(env.elapsed // 60), topics=[STATUS])
    async with Environment([orders, mail]) as env:
        await env.relay(engine)
        await env.execute("o", [message("orders.remind", delay=600)])

        await env.advance(minutes=30)

        assert (mail.of("deliver"), minutes, env.elapsed // 60) == (["reminded"], [10], 30)


@pytest.mark.parametrize("finish", [lambda env: env.advance(minutes=5), Environment.run_until_idle])
async def test_events_of_a_key_wait_for_the_retry_of_the_first_one(engine, finish):
    mail = StandIn("mail.send", topics=[STATUS])
    async with Environment([mail]) as env:
        await env.relay(engine)
        env.faults("mail.send").retry_later(60)
        publish(engine, "paid", "shipped", "delivered")
        await env.advance()
        assert mail.of("deliver") == []

        await finish(env)

    assert mail.of("deliver") == ["paid", "shipped", "delivered"]


async def test_advance_by_zero_delivers_all_events_of_a_key(engine):
    mail = StandIn("mail.send", topics=[STATUS])
    async with Environment([mail]) as env:
        await env.relay(engine)
        publish(engine, "paid", "shipped", "delivered")

        await env.advance()

    assert mail.of("deliver") == ["paid", "shipped", "delivered"]


async def test_relay_names_a_missing_outbox(tmp_path):
    async with Environment([]) as env:
        with pytest.raises(errors.TrypactError, match="cannot use the table trypact_outbox"):
            await env.relay(sqlite_engine(tmp_path / "empty.db"))


async def test_fault_of_a_stand_in_can_be_scripted_before_the_environment_opens():
    hold = StandIn("shop.hold")
    env = Environment([hold])
    env.faults("shop.hold", "try").refuse_once("sold_out")

    async with env:
        with pytest.raises(errors.TransactionCancelled, match="sold_out"):
            await env.execute("order", [tcc("shop.hold")])


async def test_fault_of_a_confirm_can_be_scripted_beside_a_stand_in_for_a_saga_step():
    hold, step = (StandIn(kind("shop.hold", request=dict)) for kind in (TccAction, SagaAction))
    env = Environment([hold, step])
    env.faults("shop.hold", "confirm").refuse_once("gone")

    async with env:
        assert (await env.execute("order", [saga("shop.hold", {})])).confirmed


def test_stand_in_rejects_an_async_answer_at_once():
    async def pay(request): ...

    with pytest.raises(TypeError, match="must not be an `async def`"):
        StandIn("bank.pay", pay)


async def test_stand_in_counts_no_returned_refusal_as_a_success():
    hold = StandIn("shop.hold", lambda request: errors.Refuse("sold_out"))

    async with Environment([hold]) as env:
        with pytest.raises(errors.TransactionCancelled, match="sold_out"):
            await env.execute("order", [tcc("shop.hold")])

    assert hold.of("try") == []


async def test_advance_applies_the_retention_but_keeps_the_history():
    pay = SagaAction("bank.pay", request=int, result=str)
    async with Environment([StandIn(pay, lambda cents: "pay_1")]) as env:
        await env.execute("order", [saga(pay, 500)], xid="order-1")

        await env.advance(days=7, minutes=-1)
        assert (await env.get("order-1")).result(pay) == "pay_1"
        await env.advance(minutes=2)
        outcome = await env.get("order-1")
        assert (outcome.confirmed, outcome.branches) == (True, ())
        await env.advance(days=90)
        await env.restart()
        with pytest.raises(errors.UnknownTransaction):
            await env.get("order-1")

        assert (await env.execute("order", [saga(pay, 500)], xid="order-2")).confirmed
        assert [tx.xid for tx in env.transactions()] == ["order-1", "order-2"]
