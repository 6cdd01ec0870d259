"""Tokens and scopes: which callers may call which methods of the coordinator."""

import asyncio
import os
import stat
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from trypact.v1 import access_pb2, access_pb2_grpc, admin_pb2, initiator_pb2, registry_pb2
from trypact_coordinator.audit import AuditQuery
from trypact_coordinator.bootstrap import RunningServer, running
from trypact_coordinator.core.errors import BadSetting, Unauthenticated
from trypact_coordinator.journal.memory import MemoryStore
from trypact_coordinator.server import interceptor
from trypact_coordinator.server.access import AccessControl
from trypact_coordinator.settings import Settings

from tests.coordinator.server.tokens import call_socket, create_token, metadata
from tests.support.harness import (
    TCC,
    Harness,
    branch,
    refused,
    run_harness,
)
from tests.support.scripted_participant import ok, pends
from tests.support.waiting import SECONDS_MAX


@pytest.fixture
async def harness(tmp_path: Path) -> AsyncIterator[Harness]:
    async with run_harness(admin_socket=str(tmp_path / "private" / "admin.sock")) as started:
        yield started


async def test_unknown_method_is_rejected_with_any_token(harness: Harness) -> None:
    unknown = harness.channel.unary_unary("/trypact.v1.AdminService/DropAll")

    with pytest.raises(grpc.aio.AioRpcError) as rejected:
        await unknown(b"")

    assert rejected.value.code() is grpc.StatusCode.UNIMPLEMENTED


async def test_tokens_are_required_once_an_admin_token_exists(harness: Harness) -> None:
    service = await create_token(harness, "shop", "initiator")
    await harness.execute(branch(), xid="before")

    await create_token(harness, "ada", "admin")

    with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
        await harness.execute(branch(), xid="after")
    request = initiator_pb2.GetRequest(xid="before")
    await harness.transactions.Get(request, metadata=metadata(service))


async def test_revoking_all_tokens_does_not_allow_callers_without_one() -> None:
    store = MemoryStore()
    async with run_harness(store) as harness:
        await harness.coordinator.tokens.create("ada", ["admin"], "test")
        await harness.coordinator.tokens.revoke("ada")
    async with run_harness(store, registers=False) as harness:
        with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
            await harness.execute(branch())


def with_admin_token(folder: Path, content: str) -> Settings:
    (folder / "token").write_text(content)
    journal, file = f"sqlite:///{folder}/journal.db", str(folder / "token")
    return Settings("127.0.0.1:0", journal=journal, admin_socket="off", admin_token_file=file)


async def list_tokens(server: RunningServer, token: str) -> list[str]:
    async with grpc.aio.insecure_channel(server.address) as channel:
        stub = access_pb2_grpc.AccessServiceStub(channel)
        listed = await stub.ListTokens(access_pb2.ListTokensRequest(), metadata=metadata(token))
    return [each.name for each in listed.tokens]


async def test_socket_creates_the_first_token_of_an_exposed_coordinator(harness: Harness) -> None:
    socket = f"{harness.admin_socket}2"
    settings = Settings("0.0.0.0:0", journal="memory:", admin_socket=socket, insecure=True)
    request = access_pb2.CreateTokenRequest(name="shop", scopes=["initiator"])
    async with running(settings), grpc.aio.insecure_channel(f"unix:{socket}") as channel:
        created = await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request)

    # The command line would otherwise claim that callers without a token are still accepted.
    assert created.required


async def test_admin_token_file_creates_only_the_first_token(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    first, other = "a" * 32, "b" * 32
    async with running(with_admin_token(tmp_path, f"{first}\n")) as server:
        with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
            await list_tokens(server, "")
        assert await list_tokens(server, first) == ["admin"]
        await server.coordinator.tokens.revoke("admin")

    for token in (first, other):
        async with running(with_admin_token(tmp_path, token)) as server:
            with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
                await list_tokens(server, token)
        assert ("admin-token-file is ignored" in capsys.readouterr().out) == (token == other)

    settings = with_admin_token(tmp_path, first)
    (tmp_path / "token").unlink()
    async with running(settings) as server:
        assert server.coordinator.tokens.are_required


@pytest.mark.parametrize("content", ["", "a" * 31, "two words" * 4])
async def test_admin_token_file_is_rejected_when_it_has_no_token(
    tmp_path: Path, content: str
) -> None:
    with pytest.raises(BadSetting, match="admin-token-file"):
        async with running(with_admin_token(tmp_path, content)):
            pass


async def test_participant_token_cannot_register_another_participant(harness: Harness) -> None:
    await create_token(harness, "root", "admin")
    token = await create_token(harness, "payment", "participant:payment")
    action = registry_pb2.Action(verb="pay", kinds=[TCC])
    request = registry_pb2.RegisterRequest(
        participant="mail", instance="1", endpoint="127.0.0.1:1", actions=[action]
    )

    with refused("PERMISSION_DENIED", "NOT_ALLOWED") as found:
        await harness.registry.Register(request, metadata=metadata(token))
    request.participant = "payment"
    await harness.registry.Register(request, metadata=metadata(token))

    assert "`trypact token update payment --add-scope participant:mail`" in found[0].message
    names = [view.name for view in harness.coordinator.registry.overview()]
    assert names == ["inventory", "payment"]


@pytest.mark.parametrize("scope", ["initiator:inventory.reserve", "participant:mail"])
async def test_denial_names_the_narrowest_scope_when_the_token_has_none_of_its_kind(
    harness: Harness, scope: str
) -> None:
    await create_token(harness, "root", "admin")
    token = metadata(await create_token(harness, "new", "viewer"))

    async def call() -> None:
        if scope.startswith("initiator"):
            request = initiator_pb2.ExecuteRequest(
                begin={"xid": "t", "name": "t"}, branches=[branch()], wait_until=2
            )
            await harness.transactions.Execute(request, metadata=token)
        else:
            renewal = registry_pb2.RenewRequest(participant="mail", instance="1")
            await harness.registry.Renew(renewal, metadata=token)

    with refused("PERMISSION_DENIED", "NOT_ALLOWED") as found:
        await call()
    await harness.coordinator.tokens.update("new", [scope], [])
    await call()

    assert found[0].message.endswith(f"`trypact token update new --add-scope {scope}`")


async def test_audit_row_of_a_denied_call_names_its_revoked_token(harness: Harness) -> None:
    await create_token(harness, "root", "admin")
    token = await create_token(harness, "ada", "viewer")
    await harness.coordinator.tokens.revoke("ada")

    with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
        await harness.admin.ListCauses(admin_pb2.ListCausesRequest(), metadata=metadata(token))
    await harness.coordinator.audit.close()

    (row,) = await harness.coordinator.audit.find(AuditQuery("ada"), (1 << 62, 0, 0), 10)
    assert (row.entry.result, row.entry.token_id) == ("denied", token.split("_")[1])


async def test_results_are_shown_only_with_the_scope_payloads(harness: Harness) -> None:
    harness.participant.on("b", "Try", ok(b'{"receipt": 4711}'))
    await harness.execute(branch(), xid="x")
    await create_token(harness, "root", "admin")

    async def result_for(scope: str, *, include_payloads: bool = True) -> bytes:
        token = await create_token(harness, f"{scope}-{include_payloads}", scope)
        request = admin_pb2.ShowTransactionRequest(xid="x", include_payloads=include_payloads)
        shown = await harness.admin.ShowTransaction(request, metadata=metadata(token))
        return bytes(shown.transaction.branches[0].result)

    for scope in ("viewer", "operator"):
        with refused("PERMISSION_DENIED", "NOT_ALLOWED"):
            await result_for(scope)
    assert await result_for("payloads", include_payloads=False) == b""
    assert await result_for("payloads") == b'{"receipt": 4711}'


async def test_secrets_in_shown_results_are_masked(harness: Harness) -> None:
    harness.participant.on("b", "Try", ok(b'{"password": "x", "id": 1}'))
    await harness.execute(branch(), xid="x")

    request = admin_pb2.ShowTransactionRequest(xid="x", include_payloads=True)
    (shown,) = (await harness.admin.ShowTransaction(request)).transaction.branches

    assert shown.result == b'{"password": "***", "id": 1}'


async def test_operator_acts_under_the_name_of_its_token(harness: Harness) -> None:
    harness.participant.on("b", "Try", pends())
    await harness.execute(branch(), xid="x", wait_until=3)
    token = await create_token(harness, "ada", "operator")

    request = admin_pb2.PauseTransactionRequest(xid="x", actor="ceo", reason="test")
    changed = await harness.admin.PauseTransaction(request, metadata=metadata(token))

    timeline = str(changed.transaction.timeline)
    assert "ada" in timeline
    assert "ceo" not in timeline


async def test_stream_ends_when_its_token_is_revoked(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interceptor, "RECHECK_SECONDS", 0.01)
    await create_token(harness, "root", "admin")
    token = await create_token(harness, "shop", "initiator")
    release = asyncio.Event()

    async def waits(request: object, context: object) -> Any:
        await release.wait()
        return await ok()(request, context)  # type: ignore[arg-type]

    harness.participant.on("b", "Try", waits)
    stream = harness.channel.stream_stream(
        "/trypact.v1.TransactionService/ExecuteStream",
        initiator_pb2.ExecuteStreamRequest.SerializeToString,
        initiator_pb2.ExecuteStreamResponse.FromString,
    )(metadata=metadata(token))
    execute = initiator_pb2.ExecuteRequest(
        begin=initiator_pb2.Begin(xid="x", name="test"), branches=[branch()]
    )
    item = initiator_pb2.ExecuteStreamRequest.Item(id=1, execute=execute)
    await stream.write(initiator_pb2.ExecuteStreamRequest(items=[item]))
    await harness.participant.called("b", "Try")

    await call_socket(harness, "RevokeToken", access_pb2.RevokeTokenRequest(name="shop"))

    assert await stream.code() is grpc.StatusCode.UNAVAILABLE
    # The transaction continues.
    release.set()
    await harness.participant.called("b", "Confirm")


async def test_waiting_call_ends_when_its_token_is_revoked(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(interceptor, "RECHECK_SECONDS", 0.01)
    token = await create_token(harness, "shop", "initiator")
    harness.participant.on("b", "Try", pends())
    execute = initiator_pb2.ExecuteRequest(
        begin=initiator_pb2.Begin(xid="x", name="test"), branches=[branch()]
    )
    waiting = harness.transactions.Execute(execute, metadata=metadata(token), timeout=SECONDS_MAX)
    await harness.participant.called("b", "Try")

    await call_socket(harness, "RevokeToken", access_pb2.RevokeTokenRequest(name="shop"))

    assert await waiting.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("are_required", [False, True])
@pytest.mark.parametrize("end", ["revoked", "expired", "unknown"])
async def test_invalid_token_is_rejected_where_no_token_is_needed(
    harness: Harness, end: str, are_required: bool
) -> None:
    token = await create_token(harness, "ada", "admin" if are_required else "viewer")
    if end == "revoked":
        await call_socket(harness, "RevokeToken", access_pb2.RevokeTokenRequest(name="ada"))
    elif end == "expired":
        await call_socket(harness, "RotateToken", access_pb2.RotateTokenRequest(name="ada"))
    else:
        token += "0"

    for address in (f"unix:{harness.admin_socket}", harness.server.address):
        async with grpc.aio.insecure_channel(address) as channel:
            stub: Any = access_pb2_grpc.AccessServiceStub(channel)
            with refused("UNAUTHENTICATED", "UNAUTHENTICATED") as found:
                await stub.SignIn(access_pb2.SignInRequest(), metadata=metadata(token))
        assert "unset both" in found[0].message
    with pytest.raises(Unauthenticated):
        AccessControl(harness.coordinator.tokens).authorize_http(f"Bearer {token}")
    assert await create_token(harness, "ada-2", "admin")


async def test_rotated_token_keeps_its_expiry_unless_it_gets_a_lifetime(harness: Harness) -> None:
    create = access_pb2.CreateTokenRequest(name="ada", scopes=["viewer"], lifetime_ms=3_600_000)
    first = (await call_socket(harness, "CreateToken", create)).token
    rotate = access_pb2.RotateTokenRequest(name="ada", overlap_ms=60_000)

    for _ in range(2):
        rotated = (await call_socket(harness, "RotateToken", rotate)).token
        assert rotated.expires_at == first.expires_at
    rotate.lifetime_ms = 7_200_000
    extended = (await call_socket(harness, "RotateToken", rotate)).token

    assert extended.expires_at.seconds >= first.expires_at.seconds + 3_600


@pytest.mark.parametrize("first_request", [b"", b"\xff"])
async def test_stream_is_denied_after_its_first_request(
    harness: Harness, monkeypatch: pytest.MonkeyPatch, first_request: bytes
) -> None:
    monkeypatch.setattr("trypact._shared.protocol.streams.FIRST_REQUEST_TIMEOUT_S", 600)
    await create_token(harness, "root", "admin")
    stream = harness.channel.stream_stream("/trypact.v1.TransactionService/ExecuteStream")()
    # An immediate denial would arrive during these calls, and the write would fail.
    for _ in range(3):
        with pytest.raises(grpc.aio.AioRpcError):
            await harness.begin()

    await stream.write(first_request)

    assert await stream.code() is grpc.StatusCode.UNAUTHENTICATED


async def test_stream_is_denied_when_it_sends_no_request(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("trypact._shared.protocol.streams.FIRST_REQUEST_TIMEOUT_S", 0.01)
    await create_token(harness, "root", "admin")
    assert await harness.transactions.ExecuteStream().code() is grpc.StatusCode.UNAUTHENTICATED


async def test_rotated_token_is_valid_until_the_end_of_the_overlap(harness: Harness) -> None:
    await create_token(harness, "root", "admin")
    old = await create_token(harness, "shop", "initiator")
    request = access_pb2.RotateTokenRequest(name="shop", overlap_ms=60_000)
    new = (await call_socket(harness, "RotateToken", request)).secret
    get = initiator_pb2.GetDecisionRequest(xid="x")

    for token in (old, new):
        await harness.transactions.GetDecision(get, metadata=metadata(token))
    request = access_pb2.RotateTokenRequest(name="shop")
    newest = (await call_socket(harness, "RotateToken", request)).secret

    await harness.transactions.GetDecision(get, metadata=metadata(newest))
    for token in (old, new):
        with refused("UNAUTHENTICATED", "UNAUTHENTICATED"):
            await harness.transactions.GetDecision(get, metadata=metadata(token))


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"name": "", "scopes": ["viewer"]}, "name"),
        ({"name": "root", "scopes": ["viewer"]}, "name"),
        ({"name": "a", "scopes": []}, "scopes"),
        ({"name": "a", "scopes": ["participant:"]}, "participant"),
        ({"name": "a", "scopes": ["participant:NAME"]}, "participant"),
        ({"name": "a", "scopes": ["root"]}, "scopes"),
        ({"name": "a", "scopes": ["subscriber"]}, "scopes"),
        ({"name": "a", "scopes": ["initiator:*"]}, "scopes"),
        ({"name": "a", "scopes": ["initiator:bank.pay*"]}, "scopes"),
        ({"name": "a", "scopes": ["xid:"]}, "scopes"),
        ({"name": "a", "scopes": ["xid:order-*"]}, "scopes"),
        ({"name": "a", "scopes": ["xid:01"]}, "scopes"),
        ({"name": "a", "scopes": ["viewer"], "lifetime_ms": -1}, "lifetime_ms"),
        ({"name": "a", "scopes": ["viewer"], "secret": "x" * 31}, "secret"),
    ],
)
async def test_invalid_token_is_rejected_with_its_field(
    harness: Harness, fields: dict[str, Any], field: str
) -> None:
    await create_token(harness, "root", "admin")

    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as found:
        await call_socket(harness, "CreateToken", access_pb2.CreateTokenRequest(**fields))

    assert found[0].fields == [field]


async def test_caller_of_the_admin_socket_needs_no_scope(harness: Harness) -> None:
    token = await create_token(harness, "ada", "viewer")
    await create_token(harness, "root", "admin")

    async with grpc.aio.insecure_channel(f"unix:{harness.admin_socket}") as channel:
        stub: Any = access_pb2_grpc.AccessServiceStub(channel)
        request = access_pb2.CreateTokenRequest(name="new", scopes=["viewer"])
        created = await stub.CreateToken(request, metadata=metadata(token))

    assert created.token.created_by == "ada"


async def test_admin_socket_is_accessible_to_its_owner_only(harness: Harness) -> None:
    socket = Path(harness.admin_socket)

    assert stat.S_IMODE(os.stat(socket).st_mode) == 0o600
    assert stat.S_IMODE(os.stat(socket.parent).st_mode) == 0o700
