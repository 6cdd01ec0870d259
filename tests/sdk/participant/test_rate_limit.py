"""The declaration of a rate limit."""

import json
from pathlib import Path
from typing import Any

import pytest
from trypact import Participant, RateLimit
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.support.repository import ROOT

VECTORS = json.loads((ROOT / "tests/sdk/languages/rate_limits.json").read_text())


@pytest.fixture
def payments(tmp_path: Path) -> Participant:
    return Participant("payments", fence=SqlAlchemyFence(sqlite_engine(tmp_path / "f.db")))


def test_rate_limit_is_checked_as_in_the_shared_vectors() -> None:
    for each in VECTORS["valid"]:
        RateLimit(each["name"], each["perSecond"], each["requests"])
    for each in VECTORS["invalid"]:
        with pytest.raises(ValueError, match=each["error"]):
            RateLimit(each["name"], each["perSecond"], each["requests"])
    with pytest.raises(ValueError, match="got nan"):
        RateLimit("psp", float("nan"))


@pytest.mark.parametrize("fields", [(8, "psp"), ("psp", "8"), ("psp", True), ("psp", 8, 1.5)])
def test_rate_limit_rejects_a_wrong_type(fields: tuple[Any, ...]) -> None:
    with pytest.raises(TypeError, match="of a rate limit must be"):
        RateLimit(*fields)


def test_action_rejects_a_number_and_a_second_rate_limit(payments: Participant) -> None:
    number: Any = 8
    with pytest.raises(TypeError, match=r"such as trypact\.RateLimit"):
        payments.message("refund", rate_limit=number)

    payments.message("refund", rate_limit=RateLimit("psp", 8))(lambda call, connection: None)

    with pytest.raises(ValueError, match=r"payments\.refund already has"):
        payments.notice("refund", rate_limit=RateLimit("psp", 9))


def test_add_command_has_the_rate_limits_of_external_steps_too(payments: Participant) -> None:
    payments.message("note", rate_limit=RateLimit("mail", 0.5))(lambda call, connection: None)
    external = payments.external()
    external.message("refund", rate_limit=RateLimit("psp", 8, 3))(lambda call, effect: None)

    command = payments.add_command("URL")

    assert command.endswith("--rate-limit note:mail:0.5:1 --rate-limit refund:psp:8:3")
