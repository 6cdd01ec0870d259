"""An action that has lately refused most of its Tries is tried before the others."""

from typing import Any

import pytest
from msgspec.structs import replace
from trypact._shared.protocol.ids import LOCAL_COMMIT
from trypact_coordinator.core.events import (
    Answer,
    Answered,
    DatabaseChosen,
    Event,
    Ok,
    PauseCommand,
    Pending,
    Recovered,
    Refused,
    ResumeCommand,
    Retry,
    TimerFired,
    Unknown,
)
from trypact_coordinator.core.policy import MILLISECOND, SECOND, Policy
from trypact_coordinator.core.step import begin, step
from trypact_coordinator.core.transaction import BranchSpec, Failure, Kind, Operation, Spec, State

STARTED = 1_000 * SECOND
STOCK = BranchSpec("stock", Kind.TCC, "stock.reserve")
COUPON = BranchSpec("coupon", Kind.TCC, "coupon.use")
PAY = BranchSpec("pay", Kind.TCC, "wallet.pay")
OPEN = BranchSpec("open", Kind.SAGA, "order.open")
SOLD_OUT = Policy(refusing_actions={STOCK.action, COUPON.action})


class Order:
    """A transaction whose methods return the calls of their step, such as "TRY pay"."""

    def __init__(self, *branches: BranchSpec, policy: Policy = SOLD_OUT, **fields: Any) -> None:
        spec = replace(Spec("order-1", "checkout", 60_000, b"1"), **fields)
        self.now, self.policy = STARTED, policy
        self.result = begin(spec, branches, self.now, 1, policy)

    @property
    def calls(self) -> list[str]:
        return [f"{call.operation.name} {call.branch.id}" for call in self.result.calls]

    def apply(self, event: Event) -> list[str]:
        self.result = step(self.result.transaction, event, self.now, self.policy)
        return self.calls

    def answer(self, branch_id: str, answer: Answer) -> list[str]:
        return self.apply(Answered(branch_id, Operation.TRY, 1, answer))

    def wake(self) -> list[str]:
        assert self.result.wake_at is not None
        self.now = self.result.wake_at
        return self.apply(TimerFired())


def test_tries_are_concurrent_without_a_refusing_action() -> None:
    assert Order(PAY, STOCK, policy=Policy()).calls == ["TRY pay", "TRY stock"]
    assert Order(PAY, OPEN).calls == ["TRY pay", "TRY open"]


def test_refusal_of_the_first_try_leaves_nothing_to_cancel() -> None:
    order = Order(PAY, OPEN, STOCK)

    assert order.calls == ["TRY stock"]
    assert order.answer("stock", Refused("sold out")) == []
    assert order.result.transaction.state is State.CANCELLED


@pytest.mark.parametrize(
    "answer",
    [
        Ok(),
        Pending(),
        Retry(30_000),
        Retry(0, "no instance", Failure.NO_INSTANCE),
        Retry(10_000, "the queue is full", Failure.QUEUE_FULL),
        Unknown("lost"),
    ],
    ids=repr,
)
def test_any_other_answer_ends_the_deferral(answer: Answer) -> None:
    assert Order(PAY, STOCK).answer("stock", answer) == ["TRY pay"]


def test_choice_of_a_database_does_not_end_the_deferral() -> None:
    order = Order(PAY, STOCK)

    assert order.answer("stock", DatabaseChosen("acme")) == ["TRY stock"]
    assert order.answer("stock", Ok()) == ["TRY pay"]


def test_refusing_actions_are_tried_together() -> None:
    order = Order(PAY, STOCK, COUPON)

    assert order.calls == ["TRY stock", "TRY coupon"]
    assert order.answer("stock", Ok()) == []
    assert order.answer("coupon", Ok()) == ["TRY pay"]


@pytest.mark.parametrize(
    ("timeout_ms", "call_timeout_ms", "delay_ms"),
    [(60_000, 5_000, 3_000), (1_800_000, 5_000, 5_000), (1_800_000, 120_000, 90_000)],
)
def test_deferral_ends_after_a_twentieth_of_the_timeout_or_after_that_of_the_call(
    timeout_ms: int, call_timeout_ms: int, delay_ms: int
) -> None:
    policy = replace(SOLD_OUT, action_timeouts_ms={STOCK.action: call_timeout_ms})
    order = Order(PAY, STOCK, policy=policy, timeout_ms=timeout_ms)

    assert order.wake() == ["TRY pay"]
    assert order.now == STARTED + delay_ms * MILLISECOND


def test_end_of_a_reservation_shortens_the_deferral() -> None:
    order = Order(PAY, STOCK, COUPON)
    order.answer("coupon", Ok(expires_at_us=STARTED + 20 * SECOND))

    assert order.wake() == ["TRY pay"]
    assert order.now == STARTED + SECOND


def test_deferral_spends_no_retry_budget() -> None:
    order = Order(replace(PAY, retry_for_ms=1_000, attempts_max=2), STOCK)
    order.wake()
    order.answer("pay", Unknown("lost"))

    assert order.wake() == ["TRY pay"]


def test_retry_is_not_deferred() -> None:
    order = Order(PAY, STOCK, policy=Policy())
    order.policy = SOLD_OUT
    order.answer("pay", Retry(100))

    assert order.wake() == ["TRY pay"]
    assert order.now == STARTED + 100 * MILLISECOND


def test_declared_order_takes_precedence() -> None:
    order = Order(PAY, OPEN, replace(STOCK, after=("pay",)))

    assert order.calls == ["TRY pay", "TRY open"]
    assert order.answer("pay", Ok()) == ["TRY stock"]


def test_refusing_action_is_first_among_the_followers_of_a_branch() -> None:
    order = Order(OPEN, *(replace(each, after=("open",)) for each in (PAY, STOCK)))

    assert order.answer("open", Ok()) == ["TRY stock"]
    assert order.answer("stock", Ok()) == ["TRY pay"]


def test_refusing_pivot_stays_last() -> None:
    pivot = replace(STOCK, kind=Kind.SAGA, after=("pay",), pivot=True)
    order = Order(PAY, pivot)

    assert order.calls == ["TRY pay"]
    assert order.answer("pay", Ok()) == ["TRY stock"]


def test_local_commit_waits_for_the_deferred_try() -> None:
    commit = BranchSpec(LOCAL_COMMIT, Kind.SAGA, f"shop.{LOCAL_COMMIT}", b'""', pivot=True)
    order = Order(PAY, STOCK, replace(commit, after=("pay", "stock")))

    assert order.answer("stock", Ok()) == ["TRY pay"]
    assert not order.result.transaction.pivot_sent
    order.answer("pay", Ok())
    assert order.result.transaction.pivot_sent


def test_message_of_a_refusing_action_defers_nothing() -> None:
    assert Order(PAY, replace(STOCK, kind=Kind.MESSAGE)).calls == ["TRY pay"]


def test_interactive_transaction_is_not_deferred() -> None:
    assert Order(PAY, STOCK, interactive=True).calls == ["TRY pay", "TRY stock"]


def test_deferral_ends_when_the_action_is_no_longer_refusing() -> None:
    order = Order(PAY, STOCK)
    order.policy = Policy()

    assert order.wake() == ["TRY pay"]


def test_deferred_try_is_not_sent_during_a_pause() -> None:
    order = Order(PAY, STOCK)
    order.apply(PauseCommand("ops", "test"))

    assert order.answer("stock", Ok()) == []
    assert order.apply(ResumeCommand("ops", "test")) == ["TRY pay"]


@pytest.mark.parametrize("policy", [Policy(), SOLD_OUT], ids=["other rates", "same rates"])
def test_recovery_tries_and_cancels_a_deferred_branch(policy: Policy) -> None:
    """The previous coordinator may have sent that Try without a record."""
    order = Order(PAY, STOCK)
    order.policy = policy

    assert order.apply(Recovered(2)) == ["TRY pay", "TRY stock"]
    order.answer("pay", Ok())
    assert "CANCEL pay" in order.answer("stock", Refused("sold out"))
