"""A rehearsal fails in the SQL routines, so that conformance finds writes outside of the fence."""

import json
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from aiohttp import test_utils, web
from trypact._enums import Kind
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.probe_findings import NEVER_CHANGED, OUTSIDE_THE_FENCE
from trypact._shared.testing.report import CaseResult, CaseStatus
from trypact_coordinator.core import transaction
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.cases import CASES
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_coordinator.transport import http_wire

from tests.sdk.fence.stock import server_of
from tests.support.routines import OK, SERVERS, DatabaseError, Session, body, installed
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

EFFECT = "INSERT INTO effects VALUES ('x', %s)"


@pytest.fixture(scope="module", params=SERVERS)
def url(request: pytest.FixtureRequest) -> Iterator[str]:
    with installed(request.getfixturevalue(f"{server_of(request.param)}_server")) as url:
        yield url


@pytest.fixture
def session(url: str) -> Iterator[Session]:
    with closing(Session(url)) as session:
        yield session


async def atomicity(
    session: Session,
    handler: Callable[[str], object],
    kind: Kind = Kind.TCC,
    rewrite: Callable[[str], str] = str,
) -> CaseResult:
    """Run the first case on a participant whose handler receives the operation."""

    async def serve(request: web.Request) -> web.Response:
        call = rewrite(await request.text())

        def handle() -> tuple[Any, ...]:
            handler(json.loads(call)["operation"])
            return "ok", None

        try:
            return web.json_response(text=session.answer(call, handle))
        except DatabaseError:
            return web.Response(status=500)

    async def probe() -> object:
        with session.transaction():
            return session.execute("SELECT count(*) FROM effects")

    application = web.Application()
    application.router.add_post("/", serve)
    async with test_utils.TestServer(application) as server:
        target = HttpTarget(str(server.make_url("/")), b"key")
        subject = ActionUnderTest("inventory.reserve", kind, lambda _: b"", probe=probe)
        report = await run_cases(target, subject, CASES[:1])
        await target.close()
    return report.results[0]


@pytest.mark.one_case
@pytest.mark.parametrize("kind", Kind)
async def test_routines_pass_the_atomicity_case(session: Session, kind: Kind) -> None:
    result = await atomicity(session, lambda operation: session.execute(EFFECT, operation), kind)

    assert result.status is CaseStatus.PASSED, result


@pytest.mark.parametrize("broken", ["try", "confirm", "cancel", "deliver"])
async def test_conformance_finds_a_write_outside_of_the_routines_transaction(
    url: str, session: Session, broken: str
) -> None:
    with closing(Session(url, autocommit=True)) as other:
        result = await atomicity(
            session,
            lambda operation: (other if operation == broken else session).execute(
                EFFECT, operation
            ),
            Kind.MESSAGE if broken == "deliver" else Kind.TCC,
        )

    assert (result.status, result.message) == (CaseStatus.FAILED, OUTSIDE_THE_FENCE)
    assert result.trace[-2].startswith(f"Rehearsal of {broken.capitalize()}")


async def test_conformance_finds_uncommitted_writes_beside_the_routines(
    url: str, session: Session
) -> None:
    with closing(Session(url)) as other:
        result = await atomicity(session, lambda operation: other.execute(EFFECT, operation))

    assert (result.status, result.message) == (CaseStatus.FAILED, NEVER_CHANGED)


async def test_conformance_fails_when_the_participant_ignores_rehearsals(session: Session) -> None:
    result = await atomicity(
        session,
        lambda operation: session.execute(EFFECT, operation),
        rewrite=lambda call: call.replace("rehearsal", "unknown"),
    )

    assert result.status is CaseStatus.FAILED
    assert "`trypact fence sql`" in result.message


@pytest.mark.one_case
@pytest.mark.parametrize(
    "outcome",
    [("ok", None), ("ok_until", None, None), ("pending",), ("refuse", "no"), ("fail", "no")],
    ids=lambda outcome: outcome[0],
)
def test_routines_store_no_outcome_of_a_rehearsal(
    session: Session, outcome: tuple[Any, ...]
) -> None:
    with pytest.raises(DatabaseError, match="fails on purpose"):
        session.answer(body("try").replace("{", '{"rehearsal": true, ', 1), lambda: outcome)

    assert session.status() is None


@pytest.mark.parametrize(
    ("length", "wait_s"),
    [("", 0.15), ('"slow_commit_ms": 400, ', 0.4), ('"slow_commit_ms": 60000, ', 2)],
)
def test_routines_delay_a_slow_commit_within_their_bounds(
    session: Session, length: str, wait_s: float
) -> None:
    call = body("try", f"slow-{wait_s}").replace("{", '{"slow_commit": true, ' + length, 1)
    began_at = time.monotonic()

    assert session.answer(call) == OK
    assert wait_s <= time.monotonic() - began_at < SECONDS_MAX


def test_transaction_cannot_forge_a_rehearsal(session: Session) -> None:
    forged = '","rehearsal":true,"x":"'
    call = Call(
        forged,
        transaction.BranchSpec(forged, transaction.Kind.TCC, forged, b'{"rehearsal":true}'),
        transaction.Operation.TRY,
        1,
        transaction.Decision.CONFIRM,
        timeout_ms=5000,
        not_after=0,
        initiator=forged,
        metadata=(("rehearsal", "true"), (forged, forged)),
    )

    assert session.answer(http_wire.body_of(call).decode()) == OK
