"""A participant with a valid token uses each field that it controls against the others."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from msgspec.structs import replace
from sqlalchemy import NullPool, create_engine
from structlog.testing import capture_logs
from trypact._participant import registration
from trypact._participant.grpc.certificates import EphemeralCertificate
from trypact._shared.protocol import limits
from trypact._shared.protocol.limits import SURPLUS_ANSWERS_MAX
from trypact.fence import SqlAlchemyFence
from trypact.v1 import admin_pb2, initiator_pb2, participant_pb2, registry_pb2, transaction_pb2
from trypact_coordinator.core.sentences import CONCEALED
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.ports import Instance

from tests.support.harness import TCC, Harness, assume_responses, branch, refused, run_harness
from tests.support.scripted_participant import (
    ScriptedParticipant,
    aborts,
    errs,
    refuses,
    retries,
    says,
)
from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

DECIDED = initiator_pb2.WAIT_UNTIL_DECIDED


class Attacker:
    """The participant `sms`, whose token may also start transactions."""

    def __init__(self, harness: Harness, token: str, folder: Path) -> None:
        self.folder = folder
        self.harness = harness
        self.token = token
        self.metadata = (("authorization", f"Bearer {token}"),)

    async def register(self, endpoint: str = "127.0.0.1:1", **fields: Any) -> Any:
        fields.setdefault("actions", [registry_pb2.Action(verb="do", kinds=[TCC])])
        request = registry_pb2.RegisterRequest(
            participant="sms", instance="one", endpoint=endpoint, **fields
        )
        return await self.harness.registry.Register(request, metadata=self.metadata)

    async def renew(self, instance: str = "one", **fields: Any) -> Any:
        request = registry_pb2.RenewRequest(participant="sms", instance=instance, **fields)
        return await self.harness.registry.Renew(request, metadata=self.metadata)

    async def call(self, method: str, request: Any) -> Any:
        return await getattr(self.harness.transactions, method)(request, metadata=self.metadata)

    async def shown(self, xid: str) -> Any:
        """Return what an operator sees."""
        return await self.harness.admin.ShowTransaction(admin_pb2.ShowTransactionRequest(xid=xid))

    async def execute(self, xid: str = "x", attempts: int = 1) -> Any:
        await assume_responses(self.harness.coordinator)
        request = initiator_pb2.ExecuteRequest(
            begin=initiator_pb2.Begin(xid=xid, name="test", timeout_ms=600_000),
            branches=[branch(action="sms.do", attempts_max=attempts)],
            wait_until=DECIDED,
        )
        return (await self.call("Execute", request)).outcome


@pytest.fixture
async def attacker(tmp_path: Path) -> AsyncIterator[Attacker]:
    async with run_harness() as harness:
        tokens = harness.coordinator.tokens
        _, token = await tokens.create("sms", ["participant:sms", "initiator"], "test")
        yield Attacker(harness, token, tmp_path)


def participant_with_try(
    name: str, on_try: Callable[[str], None], folder: Path
) -> trypact.Participant:
    fence = SqlAlchemyFence(create_engine(f"sqlite:///{folder}/fence.db", poolclass=NullPool))
    fence.create_tables()
    participant = trypact.Participant(name, fence=fence)

    @participant.tcc("do")
    class Do:
        def try_(self, call: Any, connection: Any) -> None:
            on_try(call.xid)

        def confirm(self, call: Any, connection: Any) -> None: ...

        def cancel(self, call: Any, connection: Any) -> None: ...

    return participant


async def forbidden_endpoints(attacker: Attacker) -> None:
    for endpoint in ("unix:/run/docker.sock", "tls:[::ffff:169.254.169.254]:80"):
        with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
            await attacker.register(endpoint)
        assert "--participant-endpoints" in errors[0].message
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await attacker.register("dns://8.8.8.8/sms:80")


async def endpoint_that_was_permitted_before(attacker: Attacker) -> None:
    coordinator = attacker.harness.coordinator
    await attacker.register()
    [stored] = [i for i in await coordinator._journal.objects.all(Instance) if i.instance == "one"]
    await coordinator.registry.register(replace(stored, endpoint="tls:169.254.169.254:80"))
    await attacker.execute()
    [ping] = await coordinator.registration.ping("sms")
    [called] = (await coordinator.initiators.get("x")).branches
    assert ping.error
    assert ping.error.failure is called.failure is Failure.ENDPOINT_NOT_PERMITTED


async def large_registration(attacker: Attacker) -> None:
    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED"):
        await attacker.register(actions=[registry_pb2.Action(verb="do", kinds=[TCC] * 5)])


async def invalid_certificate(attacker: Attacker) -> None:
    valid = EphemeralCertificate("sms").pem
    largest = valid.ljust(limits.CERTIFICATE_BYTES_MAX, "\n")
    await attacker.register("tls:127.0.0.1:1", certificate=largest)
    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED"):
        await attacker.register("tls:127.0.0.1:1", certificate=largest + "\n")
    for certificate in ("ü", valid + valid, valid.replace("MII", "AAA")):
        with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
            await attacker.register("tls:127.0.0.1:1", certificate=certificate)
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await attacker.register("tls:127.0.0.1:1", server_name="sms\0")
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await attacker.register("127.0.0.1:1", certificate=valid)


async def large_heartbeat(attacker: Attacker) -> None:
    await attacker.register()
    with refused("INVALID_ARGUMENT", "LIMIT_EXCEEDED"):
        await attacker.renew("x" * (limits.INSTANCE_BYTES_MAX + 1))


async def absurd_numbers(attacker: Attacker) -> None:
    most = 2**63 - 1
    async with ScriptedParticipant() as server:
        answer = transaction_pb2.Answer(ok=transaction_pb2.Answer.Ok(expires_at_us=most))
        server.on("b", "Try", says(answer))
        server.on("b", "Confirm", retries(most))
        await attacker.register(server.endpoint)
        await attacker.renew(clock_ahead_us=-most - 1)
        await attacker.execute()
        while "RETRY" not in str(await attacker.shown("x")):
            pass
    await attacker.harness.registry.ListParticipants(registry_pb2.ListParticipantsRequest())


async def registration_loop(attacker: Attacker) -> None:
    with refused("RESOURCE_EXHAUSTED", "OVERLOADED"):
        request = registry_pb2.DeregisterRequest(participant="sms", instance="one")
        for _ in range(limits.REGISTRATIONS_BURST_MAX):
            await attacker.harness.registry.Deregister(request, metadata=attacker.metadata)
        while True:
            await asyncio.gather(*(attacker.register() for _ in range(50)))


async def stream_with_a_flood_of_answers(attacker: Attacker) -> None:
    items = [participant_pb2.CallStreamResponse.Item()] * (2 * SURPLUS_ANSWERS_MAX)
    flood = participant_pb2.CallStreamResponse(items=items).SerializeToString()
    async with ScriptedParticipant(call_stream=True) as server:
        server.on("b", "Try", says(flood))
        await attacker.register(server.endpoint)
        await attacker.execute()
    why = (await attacker.harness.coordinator.initiators.get("x")).cancellation
    assert why
    assert "more answers than calls" in why.detail


async def retries_without_a_pause(attacker: Attacker) -> None:
    async with ScriptedParticipant() as server:
        server.on("b", "Try", retries(1))
        await attacker.register(server.endpoint)
        await attacker.execute(attempts=limits.FAST_RETRIES_MAX + 9)
    times = [request.call.not_after_us for operation, request in server.calls if operation == "Try"]
    assert times[-1] - times[-2] >= 80_000


async def repeated_reports(attacker: Attacker) -> None:
    async with ScriptedParticipant() as server:
        server.on("b", "Confirm", refuses("no"))
        await attacker.register(server.endpoint)
        await attacker.execute()
        while (await attacker.shown("x")).transaction.branches[0].reason != "no":
            pass
    report = initiator_pb2.ReportBranchRequest(
        xid="x",
        branch_id="b",
        operation=transaction_pb2.OPERATION_CONFIRM,
        answer=transaction_pb2.Answer(refused=transaction_pb2.Answer.Refused(reason="again")),
    )
    await attacker.call("ReportBranch", report)
    assert (await attacker.harness.coordinator.initiators.get("x")).branches[0].reason == "no"


async def endpoint_of_another_participant(attacker: Attacker) -> None:
    tried: list[str] = []
    bank = participant_with_try("bank", tried.append, attacker.folder)
    async with bank.serve(coordinator=attacker.harness.server.address, grace=0) as server:
        await server.wait_registered()
        await attacker.register(server.endpoint)
        for number in range(10):
            await attacker.execute(f"x{number}")
        outcome = await attacker.harness.execute(branch(action="bank.do"), xid="own")
    assert (outcome.decision, tried) == (transaction_pb2.DECISION_CONFIRM, ["own"])


ATTACKS = [
    forbidden_endpoints,
    endpoint_that_was_permitted_before,
    large_registration,
    invalid_certificate,
    large_heartbeat,
    absurd_numbers,
    registration_loop,
    stream_with_a_flood_of_answers,
    retries_without_a_pause,
    repeated_reports,
    endpoint_of_another_participant,
]


@pytest.mark.parametrize("attack", ATTACKS)
async def test_coordinator_contains_an_attack_of_a_participant(
    attacker: Attacker, attack: Callable[[Attacker], Awaitable[None]]
) -> None:
    async with asyncio.timeout(SECONDS_MAX):
        await attack(attacker)

    harness = attacker.harness
    await harness.register(harness.participant.endpoint)
    outcome = await harness.execute(branch(), xid="other")
    assert outcome.decision == transaction_pb2.DECISION_CONFIRM


async def test_forged_position_declares_no_lost_history(attacker: Attacker) -> None:
    position = (await attacker.register()).journal_position
    position.term_id, position.batch = "invented", 10**15
    history = attacker.harness.coordinator.history

    await attacker.renew(journal_position=position)
    # A loss would raise OwnershipLost.
    for _ in range(2):
        await history.on_members(())

    assert not attacker.harness.coordinator.fatal.done()


async def observe(attacker: Attacker, endpoint: str, xid: str) -> list[Any]:
    """Return all that the attacker learns about an endpoint, except whether it is admitted."""
    replies = [await attacker.register(endpoint, process_id=f"{xid}-1")]
    outcome = await attacker.execute(xid)
    request = initiator_pb2.TransactionServiceTryRequest(
        xid=f"{xid}-try",
        begin=initiator_pb2.Begin(xid=f"{xid}-try", name="test"),
        branch=branch(action="sms.do", attempts_max=1),
    )
    with refused("FAILED_PRECONDITION", "ALREADY_CANCELLED") as errors:
        await attacker.call("Try", request)
    # A second process with the same name makes the coordinator compare the two.
    replies.append(await attacker.register("127.0.0.1:1", process_id=f"{xid}-2"))
    texts = [outcome.reason, outcome.branches[0].reason, errors[0].message.replace(xid, "")]
    return texts + [(reply.instance, reply.warning) for reply in replies]


async def test_errors_distinguish_endpoints_only_for_operators(attacker: Attacker) -> None:
    def answer_http(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 401 secret\r\n\r\n")
        writer.close()

    async with (
        await asyncio.start_server(answer_http, "127.0.0.1") as web,
        ScriptedParticipant() as talkative,
        ScriptedParticipant() as garbled,
    ):
        talkative.on("b", "Try", aborts(grpc.StatusCode.INTERNAL, "secret"))
        garbled.on("b", "Try", says(b"\xff secret"))
        endpoints = [
            free_address(),
            f"127.0.0.1:{web.sockets[0].getsockname()[1]}",
            attacker.harness.server.address,
            talkative.endpoint,
            garbled.endpoint,
            f"tls:{talkative.endpoint}",
        ]
        seen = [await observe(attacker, each, f"x{n}") for n, each in enumerate(endpoints)]

    assert all(one == other for one, other in pairwise(seen))
    assert seen[0][1] == CONCEALED
    assert "Connection refused" in str(await attacker.shown("x0"))


async def test_initiator_sees_the_exception_of_a_handler(attacker: Attacker) -> None:
    async with ScriptedParticipant() as server:
        server.on("b", "Try", errs(transaction_pb2.FAILURE_HANDLER_FAILED, "KeyError"))
        await attacker.register(server.endpoint)

        assert "KeyError" in (await attacker.execute()).reason


@pytest.mark.parametrize("is_reachable", [True, False])
async def test_participant_warns_unless_the_ping_arrives(
    attacker: Attacker,
    is_reachable: bool,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setenv("TRYPACT_TOKEN", attacker.token)
    monkeypatch.setattr(registration, "PING_TIMEOUT_S", 3600)
    sms = participant_with_try("sms", print, attacker.folder)
    coordinator = attacker.harness.coordinator
    advertise = None if is_reachable else free_address()
    serving = sms.serve(coordinator=attacker.harness.server.address, advertise=advertise, grace=0)

    with capture_logs() as logged:
        async with serving as server:
            await server.wait_registered()
            await asyncio.gather(*coordinator.registration._callbacks)
            # On a busy machine, the first ping may time out.
            while is_reachable and (await coordinator.registration.ping("sms"))[0].error:
                pass
            assert server._registration
            assert server._registration._ping_timer
            server._registration._check_ping()

    assert ("`trypact participant ping sms`" in caplog.text) is not is_reachable
    assert is_reachable or any(entry.get("endpoint") == advertise for entry in logged)
