"""The declaration of a rate limit, and its calls on the clock of the testing kit."""

import json
from pathlib import Path
from typing import Any

import pytest
from trypact import Participant, RateLimit, RateLimited, message
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.testing import Environment, StandIn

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


async def test_advance_moves_a_rate_limit() -> None:
    # This rate allows one call in 200 s.
    reminders = StandIn("mail.remind", rate_limit=RateLimit("smtp", 0.01, requests=2))
    counts = []
    async with Environment([reminders]) as env:
        for number in range(3):
            await env.execute("remind", [message("mail.remind", number)])

        for seconds in (1, 120, 120, 240):
            await env.advance(seconds=seconds)
            counts.append(len(reminders.of("deliver")))

    assert counts == [1, 1, 2, 3]


def test_rate_limited_accepts_any_delay_that_a_provider_requests() -> None:
    assert [RateLimited(after).after for after in (-1, 0, 2.5, 86_400)] == [1, 1, 2.5, 3600]


def test_rate_limited_accepts_the_header_as_a_client_returns_it() -> None:
    headers = ("30", " 2.5", None, "", "nan", "Wed, 21 Oct 2026 07:28:00 GMT")

    assert [RateLimited(each).after for each in headers] == [30, 2.5, 1, 1, 1, 1]


async def test_error_with_the_status_429_is_logged_without_its_secrets(
    caplog: pytest.LogCaptureFixture,
) -> None:
    class RateLimitError(Exception):
        http_status = 429

    def charge(request: dict[str, str]) -> None:
        raise RateLimitError(f"no quota for {request['password']}")

    async with Environment([StandIn("psp.charge", charge)]) as env:
        await env.execute("pay", [message("psp.charge", {"password": "correct-horse"})])
        await env.advance(seconds=1)

    record = next(each for each in caplog.records if each.name == "trypact.participant")
    assert record.levelname == "WARNING"
    assert "RateLimitError after the status 429" in record.message
    assert "no quota for" in record.message
    assert "correct-horse" not in record.message
