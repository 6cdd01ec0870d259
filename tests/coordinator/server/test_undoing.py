"""The story of a cancelled order says whether each step had succeeded."""

from trypact_coordinator.core.events import (
    DecideCommand,
    Ok,
    PauseCommand,
    Pending,
    Recovered,
    Refused,
    Reported,
    TimerFired,
    Unknown,
)
from trypact_coordinator.core.transaction import BranchSpec, Decision, Kind, Operation
from trypact_coordinator.server.explain.headline import headline
from trypact_coordinator.server.explain.undoing import effect_of_pause, undone_facts

from tests.coordinator.server.scenario import STOCK, Scenario

PAY = BranchSpec("pay", Kind.SAGA, "psp.pay", after=("stock",))
SHIP = BranchSpec("ship", Kind.SAGA, "warehouse.ship", after=("pay",))
CANCEL = DecideCommand("ada", "a mistake", Decision.CANCEL)


def unpaid_order() -> Scenario:
    order = Scenario(STOCK, PAY, SHIP).answers("stock", Operation.TRY, Ok())
    return order.answers("pay", Operation.TRY, Pending(b"page"))


def facts(order: Scenario) -> dict[str, str]:
    return {label: text for label, text in undone_facts(order.tx) if text}


def test_refunded_order_says_that_its_payment_had_succeeded() -> None:
    order = unpaid_order().apply(Reported("pay", Operation.TRY, Ok()))
    order.answers("ship", Operation.TRY, Refused("no courier"))
    order.answers("pay", Operation.CANCEL, Ok())

    assert facts(order) == {
        "Succeeded": "stock (not undone yet), pay (undone). Undoing a payment refunds it.",
        "No effect": "ship (refused)",
    }
    assert "no courier; pay had succeeded;" in headline(order.tx, ())
    assert "Succeeded: stock (not undone yet)" in order.explain_after(1)


def test_unpaid_order_says_that_only_the_participant_shows_a_payment() -> None:
    order = unpaid_order().apply(CANCEL)
    for branch_id in ("pay", "stock"):
        order.answers(branch_id, Operation.CANCEL, Ok())

    assert facts(order) == {
        "Succeeded": "stock (undone)",
        "Not known": "whether pay had succeeded, because no result had arrived before the Cancel. "
        "Only psp shows whether the buyer had paid and is refunded.",
        "No effect": "ship (never called)",
    }


def test_try_without_an_answer_is_not_reported_as_without_effect() -> None:
    order = Scenario(STOCK).answers("stock", Operation.TRY, Unknown("timed out")).apply(CANCEL)

    assert list(facts(order)) == ["Not known"]


def test_refusal_of_a_pending_payment_is_not_reported_as_without_effect() -> None:
    order = unpaid_order().apply(Reported("pay", Operation.TRY, Refused("a wrong amount was paid")))
    order.answers("pay", Operation.CANCEL, Ok())

    assert facts(order)["No effect"] == "ship (never called)"
    assert "Refused: pay, but an earlier call may have had an effect" in order.explain_after(1)


def test_steps_that_a_restart_may_have_interrupted_are_not_reported_as_never_called() -> None:
    order = Scenario(STOCK, PAY, SHIP).apply(Recovered(2)).apply(CANCEL)

    assert list(facts(order)) == ["Not known"]
    assert "whether stock, pay, ship had succeeded" in facts(order)["Not known"]


def test_order_that_expires_during_a_pause_says_that_nothing_is_released() -> None:
    order = unpaid_order().apply(PauseCommand("ada", "checking")).apply(TimerFired(), 61)

    assert headline(order.tx, ()) == (
        "Cancelled: the deadline passed; pay was not completed in time; "
        "its release or refund waits until it is resumed"
    )
    assert "The buyer can still pay" in effect_of_pause(order.tx)
    assert effect_of_pause(order.tx) in order.explain_after(1)
