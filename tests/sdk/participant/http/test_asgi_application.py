"""The start and the end of a participant's ASGI application, called without a server."""

import asyncio
import json
import threading
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest
import trypact
from trypact._shared.protocol.limits import CALL_BODY_MS_MAX
from trypact.errors import InvalidRequest
from trypact.fence import SqlAlchemyFence, sqlite_engine

from tests.sdk.participant.http.calls import SECRET, body_of, new_xid, signed
from tests.support.virtual_loop import StandaloneLoop
from tests.support.waiting import SECONDS_MAX

NOTE = {"action": "fees.note", "kind": "message"}


@pytest.fixture
def fees(tmp_path: Path) -> Iterator[trypact.Participant]:
    engine = sqlite_engine(tmp_path / "fees.db")
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    yield trypact.Participant("fees", fence=fence)
    engine.dispose()


async def post(
    application: Any, body: bytes, *, is_complete: bool = True, secret: str = SECRET
) -> tuple[int, Any]:
    received: asyncio.Queue[Any] = asyncio.Queue()
    sent: asyncio.Queue[Any] = asyncio.Queue()
    received.put_nowait({"type": "http.request", "body": body, "more_body": not is_complete})
    headers = [(name.encode(), value.encode()) for name, value in signed(body, secret).items()]
    scope = {"type": "http", "http_version": "1.1", "method": "POST", "headers": headers}
    await application(scope, received.get, sent.put)
    return sent.get_nowait()["status"], json.loads(sent.get_nowait()["body"])


@pytest.mark.parametrize("secret", [None, "", [], "whsec_", ["", " ", None]])
async def test_application_without_a_secret_rejects_calls_and_logs_the_remedy(
    fees: trypact.Participant,
    secret: Any,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.delenv("TRYPACT_SIGNING_SECRET", raising=False)
    fees.subscribe("order.paid", verb="note", call_timeout=1.5)(lambda call, connection: None)
    fees.notice("note")(lambda call, connection: None)

    status, body = await post(fees.asgi(secret=secret), body_of("x", "deliver", **NOTE), secret="")

    assert (status, "no signing secret" in body["detail"]) == (401, True)
    assert "no signing secret; set TRYPACT_SIGNING_SECRET" in caplog.messages[0]
    assert fees.add_command("URL") == (
        "trypact participant add fees --url URL --action note:message,notice "
        "--topic note:order.paid --call-timeout note:1500ms"
    )


async def test_application_sends_a_provisional_result_and_receives_a_cause(
    fees: trypact.Participant,
) -> None:
    seen = []

    @fees.tcc("charge")
    class Charge:
        def try_(self, call: trypact.Call[Any], connection: object) -> object:
            return trypact.Pending({"page": "ü"})

        def cancel(self, call: trypact.Call[Any], connection: object) -> None:
            seen.append((call.cause, call.try_result()))

        confirm = cancel

    application = fees.asgi(secret=SECRET)

    for _ in ("first", "poll"):
        answer = await post(application, body_of("x"))
        assert answer == (202, {"pending": True, "result": {"page": "ü"}})
    await post(application, body_of("x", "cancel", cause="expired"))
    assert seen == [("expired", {"page": "ü"})]


async def test_application_uses_neither_an_empty_nor_a_malformed_secret(
    fees: trypact.Participant,
) -> None:
    fees.message("note")(lambda call, connection: None)
    application, body = fees.asgi(secret=[SECRET, ""]), body_of("x", "deliver", **NOTE)

    assert [(await post(application, body, secret=each))[0] for each in ("", SECRET)] == [401, 200]
    with pytest.raises(InvalidRequest, match="no base64 text"):
        fees.asgi(secret="whsec_!")


def test_application_rejects_a_body_that_does_not_arrive(fees: trypact.Participant) -> None:
    fees.message("note")(lambda call, connection: None)

    with asyncio.Runner(loop_factory=lambda: StandaloneLoop(Random(0))) as runner:
        started_at = runner.get_loop().time()
        status, _ = runner.run(post(fees.asgi(secret=SECRET), b"{", is_complete=False))
        waited_s = runner.get_loop().time() - started_at

    assert (status, waited_s) == (408, pytest.approx(CALL_BODY_MS_MAX / 1000))


async def test_concurrent_requests_share_a_batch(fees: trypact.Participant) -> None:
    @fees.message("note")
    @trypact.batch_handler
    def note(calls: Sequence[trypact.Call[Any]], connection: Any) -> list[int]:
        return [len(calls)] * len(calls)

    application = fees.asgi(secret=SECRET)
    bodies = [body_of(new_xid(), "deliver", **NOTE) for _ in range(3)]

    answers = await asyncio.gather(*(post(application, body) for body in bodies))

    assert answers == [(200, {"ok": 3})] * 3


def test_handler_outlasts_its_request_and_the_end_of_the_loop(fees: trypact.Participant) -> None:
    released, runs = threading.Event(), []

    async def cancel_request() -> None:
        loop, request = asyncio.get_running_loop(), asyncio.current_task()
        runs.append(lambda: loop.call_soon_threadsafe(request.cancel))  # type: ignore[union-attr]
        with suppress(asyncio.CancelledError):
            await post(application, body)
        released.set()

    @fees.message("note")
    def note(call: trypact.Call[Any], connection: Any) -> str:
        runs.pop()()
        assert released.wait(SECONDS_MAX)
        return threading.current_thread().name

    application, body = fees.asgi(secret=SECRET), body_of("x", "deliver", **NOTE)
    before = set(threading.enumerate())
    asyncio.run(cancel_request())

    # The process shares one pool, which may have grown, and whose threads stay.
    new = {thread.name for thread in set(threading.enumerate()) - before}
    assert [name for name in new if not name.startswith("trypact_")] == []
    # Test clients run each request on a new loop.
    assert asyncio.run(post(application, body)) == (200, {"ok": "fees-handler_0"})
