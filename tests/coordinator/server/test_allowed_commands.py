"""`allowed_commands` lists the commands that a transaction's state allows."""

from trypact.v1 import admin_pb2
from trypact_coordinator.core.draft import Draft
from trypact_coordinator.core.events import Ok, PauseCommand, Unknown
from trypact_coordinator.core.reconciliation import pause_if_stuck
from trypact_coordinator.core.step import freeze
from trypact_coordinator.core.transaction import Operation
from trypact_coordinator.server.explain.allowed_commands import allowed_commands

from tests.coordinator.server.scenario import MONEY, POLICY, STOCK, Scenario


def commands(scenario: Scenario) -> dict[str, str]:
    """The effect of each allowed command, in the order of the list."""
    found = allowed_commands(scenario.tx, scenario.now, POLICY)
    name = admin_pb2.CommandKind.Name
    return {name(each.kind).removeprefix("COMMAND_KIND_"): each.effect for each in found}


def test_undecided_transaction_can_be_extended_cancelled_and_paused() -> None:
    scenario = Scenario(STOCK, MONEY).answers("stock", Operation.TRY, Ok())

    assert commands(scenario) == {
        "EXTEND": "Moves the deadline, so that reservations are held for longer. The timeout is "
        "1m, and can be at most 30d.",
        "CANCEL": "The decision is Cancel. These steps have succeeded, and are undone: "
        "inventory.reserve. These have no result yet, and are undone if they succeeded: "
        "balance.freeze. If the buyer has paid, that means a refund.",
        "PAUSE": "No calls are made until the transaction is resumed. The deadline still applies.",
    }


def test_confirm_is_not_offered_when_every_try_is_ok_without_a_commit() -> None:
    scenario = Scenario(STOCK, interactive=True).confirmed_tries()

    assert list(commands(scenario)) == ["EXTEND", "CANCEL", "PAUSE"]


def test_call_in_backoff_can_be_retried() -> None:
    scenario = Scenario(STOCK).confirmed_tries()
    scenario.answers("stock", Operation.CONFIRM, Unknown("gone"))

    assert commands(scenario) == {
        "RETRY": "Retries immediately: Confirm of stock.",
        "PAUSE": "No calls are made until the transaction is resumed.",
    }


def test_stuck_branch_can_be_skipped() -> None:
    scenario = Scenario(STOCK).confirmed_tries().fails_until_stuck("stock", Operation.CONFIRM)

    found = allowed_commands(scenario.tx, scenario.now, POLICY)

    assert list(commands(scenario)) == ["RETRY", "SKIP_BRANCH", "PAUSE"]
    assert (found[1].branch_id, found[1].irreversible) == ("stock", True)
    assert "inventory is not called again for Confirm of stock" in found[1].effect


def test_paused_transaction_can_be_resumed() -> None:
    scenario = Scenario(STOCK).apply(PauseCommand(actor="ada", reason="audit"))

    assert list(commands(scenario)) == ["RESUME", "EXTEND", "CANCEL"]


def test_resume_warns_of_a_repeated_effect_only_after_lost_history() -> None:
    scenario = Scenario(STOCK).confirmed_tries().fails_until_stuck("stock", Operation.CONFIRM)
    scenario.apply(PauseCommand(actor="ada", reason="audit"))
    assert "repeats the effect" not in commands(scenario)["RESUME"]

    draft = Draft(scenario.tx, scenario.now, POLICY)
    pause_if_stuck(draft)
    scenario.tx = draft.advance().transaction

    assert "repeats the effect" in commands(scenario)["RESUME"]


def test_closed_transaction_allows_no_command_and_a_frozen_one_only_a_resume() -> None:
    closed = Scenario(STOCK).confirmed_tries().answers("stock", Operation.CONFIRM, Ok())
    frozen = Scenario(STOCK)
    frozen.tx = freeze(frozen.tx, "two decisions", frozen.now, POLICY).transaction

    assert commands(closed) == {}
    assert list(commands(frozen)) == ["RESUME"]
