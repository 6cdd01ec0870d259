"""The command `trypact inbox`."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner, Result
from sqlalchemy import Engine
from trypact.fence import sqlite_engine
from trypact.inbox import Inbox
from trypact.inbox._cli import inbox
from trypact.outbox import Message
from trypact_coordinator.cli.errors import NOT_FOUND, PARTLY_DONE


@pytest.fixture
def engine(tmp_path: Path) -> Engine:
    """Return a database with one done, one failed, two dead and one unfinished message."""
    made = sqlite_engine(tmp_path / "parcels.db")
    shipping = Inbox("shipping", attempts_max=2)
    with made.begin() as connection:
        shipping.create_tables(connection)
        for one in ("done", "failed", "dead", "dead-2", "crashed"):
            message = Message("order.paid", id=one)
            if one == "done":
                shipping.take(connection, message)
            elif one == "crashed":
                shipping.begin(connection, message)
            for _ in range({"failed": 1, "dead": 2, "dead-2": 2}.get(one, 0)):
                shipping.fail(connection, message, "no carrier\nat all")
    return made


def run(engine: Engine, command: str, *arguments: str, group: str = "shipping") -> Result:
    options = ("--database", f"sqlite:///{engine.url.database}", "--group", group)
    return CliRunner().invoke(inbox, (command, *options, *arguments))


def states(engine: Engine) -> dict[str, str]:
    with engine.connect() as connection:
        found = Inbox("shipping").entries(connection)
    return {entry.id: str(entry.state) for entry in found}


def test_inbox_list_shows_counts_and_last_errors(engine: Engine) -> None:
    shown = re.sub(r"\b\d+s\b", "0s", run(engine, "list").stdout).splitlines()
    assert [line.split() for line in shown[:5]] == [
        ["STATE", "MESSAGES", "OLDEST"],
        ["DEAD", "2", "0s"],
        ["DONE", "1", "0s"],
        ["FAILED", "1", "0s"],
        ["PROCESSING", "1", "0s"],
    ]
    error = ["no", "carrier", "at", "all"]
    assert [line.split() for line in shown[6:]] == [
        ["ID", "TOPIC", "KEY", "STATE", "ATTEMPTS", "AGE", "RETRY", "LAST", "ERROR"],
        ["failed", "order.paid", "FAILED", "1", "0s", *error],
        ["dead", "order.paid", "DEAD", "2", "0s", *error],
        ["dead-2", "order.paid", "DEAD", "2", "0s", *error],
        ["crashed", "order.paid", "PROCESSING", "1", "0s"],
    ]

    only = run(engine, "list", "--state", "done", "--state", "dead", "--limit", "2").stdout
    assert [line.split()[0] for line in only.splitlines()[7:]] == ["done", "dead"]


@pytest.mark.parametrize("command", [("list",), ("retry", "--all"), ("skip", "dead")])
def test_inbox_command_names_the_groups_when_its_group_has_no_messages(
    engine: Engine, command: tuple[str, ...]
) -> None:
    shown = run(engine, *command, group="shiping")
    assert shown.exit_code == NOT_FOUND
    assert "the group 'shiping' has no messages; groups with messages: shipping" in shown.stderr


def test_inbox_retry_resets_dead_messages(engine: Engine) -> None:
    done = run(engine, "retry", "dead")
    expected = "1 message will be retried\n"
    assert (done.exit_code, done.output) == (0, expected)
    assert states(engine) == {
        "failed": "FAILED",
        "dead": "FAILED",
        "dead-2": "DEAD",
        "crashed": "PROCESSING",
    }

    refused = run(engine, "retry", "done", "unknown")
    assert refused.exit_code == NOT_FOUND
    assert "2 of 2 do not exist, or are neither dead nor failed" in refused.output

    assert run(engine, "retry", "failed").exit_code == 0
    assert run(engine, "retry", "--all").output.startswith("1 message")
    assert states(engine)["dead-2"] == "FAILED"


def test_inbox_skip_closes_messages_in_any_open_state(engine: Engine) -> None:
    done = run(engine, "skip", "failed", "dead", "crashed")
    assert (done.exit_code, done.output) == (0, "3 messages skipped\n")

    partly = run(engine, "skip", "dead", "dead-2", "unknown")
    assert partly.exit_code == PARTLY_DONE
    assert "2 of 3 do not exist or are done" in partly.output
    assert states(engine) == {}


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        (("list", "--database", "sqlite://"), "Missing option '--group'"),
        (("list", "--group", "a"), "Missing option '--database'"),
        (("list", "--group", "a", "--database", "sqlite://"), "no such table: trypact_inbox"),
        (("list", "--group", "a", "--database", "sqlite:///typo.db"), "typo.db does not exist"),
        (
            ("list", "--group", "a" * 65, "--database", "sqlite://"),
            "--group must be at most 64 bytes",
        ),
        (("retry", "--group", "a", "--database", "sqlite://"), "the ids of dead messages, or"),
        (("retry", "--group", "a", "--database", "sqlite://", "--all", "x"), "or --all"),
    ],
)
def test_inbox_command_reports_errors(arguments: tuple[str, ...], complaint: str) -> None:
    done = CliRunner().invoke(inbox, arguments)
    assert done.exit_code != 0
    assert complaint in done.output
