"""`headline` describes a transaction in one sentence."""

from trypact_coordinator.core.events import (
    CancelDeliveryRequested,
    DecideCommand,
    Ok,
    PauseCommand,
    Pending,
    Recovered,
    Refused,
    SkipCommand,
    Unknown,
)
from trypact_coordinator.core.step import freeze
from trypact_coordinator.core.transaction import BranchSpec, Decision, EntryKind, Kind, Operation
from trypact_coordinator.server.explain.headline import headline
from trypact_coordinator.server.explain.progress import blocking_branches

from tests.coordinator.server.scenario import MONEY, POINTS, POLICY, STOCK, Scenario


def headline_of(scenario: Scenario) -> str:
    return headline(scenario.tx, blocking_branches(scenario.tx))


def test_headline_of_undecided_transaction_names_the_outstanding_call() -> None:
    scenario = Scenario(STOCK, MONEY).answers("stock", Operation.TRY, Ok(), 1)
    assert headline_of(scenario) == "Try of balance.freeze is outstanding"

    scenario.answers("money", Operation.TRY, Unknown("UNAVAILABLE:\n refused"), 1)
    assert headline_of(scenario) == "Try fails at balance: UNAVAILABLE: refused"


def test_headline_of_interactive_transaction_names_the_initiator() -> None:
    scenario = Scenario(STOCK, interactive=True).confirmed_tries()
    assert headline_of(scenario) == "Waiting for its initiator to commit or roll back"

    scenario.apply(PauseCommand(actor="ada", reason="audit"))
    assert headline_of(scenario) == "An operator paused it"


def test_headline_of_confirmed_transaction_has_its_duration_and_deliveries() -> None:
    scenario = Scenario(STOCK, POINTS).confirmed_tries()
    scenario.answers("stock", Operation.CONFIRM, Ok(), 1)
    assert headline_of(scenario) == "Confirmed in 1 second; 1 delivery is pending"

    scenario.answers("points", Operation.DELIVER, Unknown("gone"), 1)
    assert headline_of(scenario) == "Confirmed in 1 second; Deliver fails at member: gone"


def test_headline_of_messages_names_delivered_and_cancelled_ones() -> None:
    timer = BranchSpec(id="timer", kind=Kind.MESSAGE, action="order.expire", delay_ms=60_000)
    scenario = Scenario(POINTS, timer)
    assert headline_of(scenario) == "Confirmed; 2 deliveries are pending"

    scenario.answers("points", Operation.DELIVER, Ok(), 1)
    assert headline_of(scenario) == "Delivered member.add_points; sends order.expire in 1 minute"

    scenario.apply(CancelDeliveryRequested("timer"))
    assert headline_of(scenario) == "Delivered member.add_points; timer order.expire cancelled"


def test_headline_of_cancelled_transaction_has_the_reason() -> None:
    refused = Scenario(STOCK, MONEY).answers("stock", Operation.TRY, Ok())
    refused.answers("money", Operation.TRY, Refused("insufficient_balance"), 1)
    assert headline_of(refused) == (
        "balance refused: insufficient_balance; reservations are being released"
    )
    refused.answers("stock", Operation.CANCEL, Ok(), 1)
    assert headline_of(refused) == "balance refused: insufficient_balance"

    failed = Scenario(STOCK).answers("stock", Operation.TRY, Refused("no field", failed=True))
    assert headline_of(failed) == "inventory failed: no field"

    command = DecideCommand(actor="ada", reason="wrong order", decision=Decision.CANCEL)
    by_operator = Scenario(STOCK, interactive=True).confirmed_tries().apply(command)
    by_operator.answers("stock", Operation.CANCEL, Ok())
    assert headline_of(by_operator) == "Cancelled by ada: wrong order"


def test_headline_of_stuck_transaction_names_the_failing_call() -> None:
    failing = Scenario(STOCK).confirmed_tries().fails_until_stuck("stock", Operation.CONFIRM)
    assert headline_of(failing) == "Confirm fails at inventory: UNAVAILABLE: refused"

    refused = Scenario(STOCK).confirmed_tries()
    refused.answers("stock", Operation.CONFIRM, Refused("expired"))
    assert headline_of(refused) == "inventory refused Confirm: expired"

    pending = Scenario(STOCK).confirmed_tries().answers("stock", Operation.CONFIRM, Pending())
    assert headline_of(pending) == "inventory accepted Confirm and has not reported the result"


def test_headline_counts_skipped_branches() -> None:
    scenario = Scenario(STOCK).confirmed_tries()
    scenario.apply(SkipCommand(actor="ada", reason="by hand", branch_id="stock"))

    assert headline_of(scenario).endswith("; 1 branch was skipped by an operator")


def test_headline_of_frozen_transaction_names_the_invariant() -> None:
    scenario = Scenario(STOCK)
    scenario.tx = freeze(scenario.tx, "two decisions", scenario.now, POLICY).transaction

    assert headline_of(scenario) == "Frozen: two decisions"


def test_timeline_records_a_recovery_only_in_a_new_epoch() -> None:
    scenario = Scenario(STOCK).answers("stock", Operation.TRY, Unknown("timeout"))

    reloaded = scenario.apply(Recovered(1)).tx
    restarted = scenario.apply(Recovered(2)).tx

    assert EntryKind.RECOVERED not in [entry.kind for entry in reloaded.timeline]
    assert EntryKind.RECOVERED in [entry.kind for entry in restarted.timeline]
