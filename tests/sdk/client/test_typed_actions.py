"""What actions with a kind do when a program runs; tests/sdk/typing has the static checks."""

from dataclasses import dataclass

import pytest
from trypact import (
    Call,
    MessageAction,
    Participant,
    Pending,
    Refuse,
    SagaAction,
    TccAction,
    Topic,
    errors,
    message,
    saga,
    tcc,
)
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, StandIn


@dataclass
class Page:
    id: str = ""


STOCK = TccAction("stock.hold", request=int, result=int)
CREDIT = TccAction("credit.hold", request=int, result=str)
VOUCHER = SagaAction("voucher.pay", request=int)
PAY = SagaAction("card.pay", request=int, result=Page)
REMIND = MessageAction("mail.remind", request=Page)
PAID = Topic("order.paid", request=Page)


def holds():
    return [StandIn(STOCK, lambda pieces: pieces * 2), StandIn(CREDIT, str)]


async def test_outcome_finds_results_by_action_when_verbs_are_equal():
    async with Environment(holds()) as env:
        outcome = await env.execute("order", [tcc(STOCK, 1), tcc(CREDIT, 5), tcc(STOCK, 2)])

    assert (outcome.result(CREDIT), outcome.results(STOCK)) == ("5", [2, 4])
    assert outcome.results(PAY) == []
    for action, count in ((STOCK, 2), (PAY, 0)):
        with pytest.raises(errors.UnknownBranch, match=f"has {count} branches of {action.name}"):
            outcome.result(action)


async def test_typed_branches_are_a_duplicate_of_branches_with_names():
    named = [
        tcc("stock.hold", 1),
        tcc("stock.hold", 2),
        tcc("credit.hold", 5, after=["hold", "hold-2"]),
    ]
    typed = [tcc(STOCK, 1), tcc(STOCK, 2), tcc(CREDIT, 5, after=[STOCK])]
    async with Environment(holds()) as env:
        first = await env.execute("order", named, xid="x")

        assert await env.execute("order", typed, xid="x") == first


@pytest.mark.parametrize("ids", [("", ""), ("a", "b")])
async def test_execute_sends_nothing_when_a_branch_follows_no_earlier_action(ids):
    branches = [tcc(CREDIT, 5, id=ids[0], after=[STOCK]), tcc(STOCK, 1, id=ids[1])]
    async with Environment(holds()) as env:
        with pytest.raises(errors.InvalidRequest, match="no earlier branch"):
            await env.execute("order", branches)

        assert not env.transactions()


def test_after_keeps_the_actions_of_an_iterator_and_rejects_a_single_action():
    assert tcc(CREDIT, 5, after=iter(["a", STOCK])) == tcc(CREDIT, 5, after=["a", STOCK])
    with pytest.raises(errors.InvalidRequest, match="after must be a list"):
        tcc(CREDIT, 5, after=STOCK)


async def test_pending_try_has_only_a_provisional_result_until_it_is_woken_by_its_action():
    answers = [Pending(Page("pay_7"))]
    pay = saga(PAY, 5, after=[VOUCHER])
    async with Environment([StandIn(VOUCHER), StandIn(PAY, lambda _: answers[-1])]) as env:
        unpaid = await env.execute("order", [saga(VOUCHER, 1), pay], wait_until="pending")
        assert unpaid.provisional(PAY) == unpaid.provisional(pay) == Page("pay_7")
        assert unpaid.provisional(unpaid.branch(PAY).id) == vars(Page("pay_7"))
        for read in (
            lambda: unpaid.result(PAY),
            lambda: unpaid.result(pay),
            lambda: unpaid.results(PAY),
        ):
            with pytest.raises(errors.UnknownBranch, match="is trying, so it has no result"):
                read()

        answers.append(None)
        await env.wake(unpaid.xid, PAY)
        await env.advance()

        paid = await env.get(unpaid.xid)
    assert (paid.confirmed, paid.result(PAY)) == (True, Page("pay_7"))
    with pytest.raises(errors.UnknownBranch, match="no provisional result"):
        paid.provisional(PAY)


async def test_cancelled_order_has_the_results_of_only_its_successful_tries():
    def decline(cents):
        raise Refuse("declined")

    branches = [tcc(STOCK, 1), saga(PAY, 5, after=[STOCK]), tcc(CREDIT, 5, after=[PAY])]
    async with Environment([*holds(), StandIn(PAY, decline)]) as env:
        with pytest.raises(errors.TransactionCancelled):
            await env.execute("order", branches, xid="x")
        outcome = await env.wait("x")

    assert outcome.result(STOCK) == 2
    for action in (PAY, CREDIT):
        with pytest.raises(errors.UnknownBranch, match="so it has no result"):
            outcome.result(action)


async def test_block_takes_the_kind_from_its_action():
    mail = StandIn(REMIND, topics=[PAID])
    async with Environment([StandIn(PAY, lambda _: Page("pay_7")), mail]) as env:
        async with env.transaction("order") as tx:
            await tx.message(PAID, await tx.try_(PAY, 5))
        await env.advance()

    assert tx.outcome.branch(PAY).kind == "saga"
    assert mail.of("deliver") == [Page("pay_7")]


def test_action_of_another_kind_is_rejected_without_a_type_checker(tmp_path):
    engine = sqlite_engine(tmp_path / "card.db")
    card = Participant("card", fence=SqlAlchemyFence(engine))

    def count(call: Call[int], connection): ...

    with pytest.raises(errors.InvalidRequest, match="saga action, so it cannot be a tcc branch"):
        tcc(PAY, 5)
    with pytest.raises(errors.InvalidRequest, match="cannot be a message branch"):
        message(STOCK, 1)
    with pytest.raises(TypeError, match=r"register it with @card\.saga"):
        card.tcc(PAY)
    with pytest.raises(TypeError, match="takes Page, but"):
        card.subscribe(PAID, handler=count)
    with pytest.raises(TypeError, match="another type of request"):
        card.subscribe(PAID, Topic("order.counted", request=int))
    engine.dispose()
