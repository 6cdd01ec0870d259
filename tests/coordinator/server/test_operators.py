"""AdminService and RegistryService over gRPC."""

import asyncio
from typing import Any

import pytest
from trypact.v1 import admin_pb2, initiator_pb2, registry_pb2
from trypact_coordinator.explanation_text import as_text
from trypact_coordinator.runtime.transactions import group_commit

from tests.support.harness import TCC, Harness, branch, hold_journal, refused
from tests.support.scripted_participant import ScriptedParticipant, hangs, refuses

CONFIRMED, CANCELLED = 4, 5


async def list_xids(harness: Harness, filter_: str = "", **fields: Any) -> list[str]:
    request = admin_pb2.ListTransactionsRequest(filter=filter_, **fields)
    return [tx.xid for tx in (await harness.admin.ListTransactions(request)).transactions]


# ---------------------------------------------------------------- listing


async def test_list_transactions_filters(harness: Harness) -> None:
    await harness.execute(branch(), xid="a", name="order.submit", labels={"order": '1"7'})
    await harness.begin("b", name="order.submit")
    harness.participant.on("no", "Try", refuses("no"))
    await harness.execute(branch("no"), xid="c", name="refund")

    assert await list_xids(harness) == ["c", "b", "a"]
    assert await list_xids(harness, "state=TRYING") == ["b"]
    assert await list_xids(harness, "name=order.submit AND state=confirmed") == ["a"]
    assert await list_xids(harness, r'label.order="1\"7"') == ["a"]
    assert await list_xids(harness, "participant=inventory") == ["c", "a"]
    assert await list_xids(harness, "participant=stranger") == []
    assert await list_xids(harness, "open=true") == ["b"]
    assert await list_xids(harness, "older_than=1h") == []
    assert await list_xids(harness, "newer_than=1h AND stuck=false") == ["c", "b", "a"]


async def test_list_transactions_pages(harness: Harness) -> None:
    for xid in "abcde":
        await harness.begin(xid)

    seen: list[str] = []
    token = ""
    for _ in range(3):
        request = admin_pb2.ListTransactionsRequest(
            page_size=2, page_token=token, filter="state=TRYING"
        )
        page = await harness.admin.ListTransactions(request)
        seen += [tx.xid for tx in page.transactions]
        token = page.next_page_token

    assert (seen, token) == (["e", "d", "c", "b", "a"], "")


async def test_filter_finds_calls_beyond_transactions_that_only_wait(harness: Harness) -> None:
    harness.participant.on("b", "Try", hangs())
    called = asyncio.create_task(harness.execute(branch(), xid="called"))
    await harness.participant.called("b", "Try")
    for xid in "abc":
        await harness.begin(xid)

    assert await list_xids(harness, "waiting=false", page_size=1) == ["called"]
    called.cancel()


@pytest.mark.parametrize("token", ["x", "AAAA", "=", "é", "A" * 64, "ZZZZZZZZZZZZZZZZZZZZZZZZ"])
async def test_invalid_page_token_is_rejected(harness: Harness, token: str) -> None:
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
        await list_xids(harness, page_token=token)

    assert errors[0].fields == ["page_token"]


async def test_page_token_is_valid_for_its_filter_only(harness: Harness) -> None:
    for xid in "ab":
        await harness.begin(xid)
    page = await harness.admin.ListTransactions(admin_pb2.ListTransactionsRequest(page_size=1))

    assert await list_xids(harness, page_token=page.next_page_token) == ["a"]
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT"):
        await list_xids(harness, "state=TRYING", page_token=page.next_page_token)


@pytest.mark.parametrize("size", [-1, 1001])
async def test_page_size_out_of_range_is_rejected(harness: Harness, size: int) -> None:
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
        await list_xids(harness, page_size=size)

    assert errors[0].fields == ["page_size"]
    assert await list_xids(harness, page_size=1000) == []


async def test_invalid_filter_is_rejected_by_field(harness: Harness) -> None:
    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
        await list_xids(harness, "colour=red")

    assert errors[0].fields == ["filter"]
    assert "unknown key 'colour'" in errors[0].message


# ---------------------------------------------------------------- operator commands


async def test_operator_commands_require_a_reason(harness: Harness) -> None:
    await harness.begin()

    for method in ("Retry", "Pause", "Resume"):
        request = getattr(admin_pb2, f"{method}TransactionRequest")(xid="x", reason=" ")
        with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
            await getattr(harness.admin, f"{method}Transaction")(request)
        assert errors[0].fields == ["reason"]


async def test_operator_command_writes_actor_and_reason_to_timeline(harness: Harness) -> None:
    await harness.begin()

    shown = await harness.admin.PauseTransaction(
        admin_pb2.PauseTransactionRequest(xid="x", reason="look first", actor="ann")
    )

    last = shown.transaction.timeline[-1]
    assert (last.event, last.detail) == ("paused", "ann: look first")
    assert shown.transaction.summary.paused


async def decide(harness: Harness, decision: int, *branch_ids: str) -> Any:
    request = admin_pb2.DecideTransactionRequest(
        xid="x", decision=decision, branch_ids=branch_ids, reason="r", actor="ann"
    )
    return (await harness.admin.DecideTransaction(request)).transaction


async def test_operator_can_decide_once_and_not_reverse(harness: Harness) -> None:
    await harness.begin()
    await harness.try_(branch())

    with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
        await decide(harness, 1)
    assert errors[0].fields == ["branch_ids"]
    assert (await decide(harness, 1, "b")).decision == 1
    with refused("FAILED_PRECONDITION", "ALREADY_CONFIRMED"):
        await decide(harness, 2)
    for neither in (0, 3, 4, 9):
        with refused("INVALID_ARGUMENT", "INVALID_ARGUMENT") as errors:
            await decide(harness, neither)
        assert errors[0].fields == ["decision"]


async def test_operator_cannot_confirm_before_every_try_is_ok(harness: Harness) -> None:
    harness.participant.on("b", "Try", hangs())
    request = initiator_pb2.TransactionServiceTryRequest(
        xid="x", begin=initiator_pb2.Begin(xid="x", name="n"), branch=branch()
    )
    trying = harness.transactions.Try(request)
    await harness.participant.called("b", "Try")

    with refused("FAILED_PRECONDITION", "TRY_UNSETTLED"):
        await decide(harness, 1, "b")

    assert (await decide(harness, 2)).decision == 2
    with refused("FAILED_PRECONDITION", "ALREADY_CANCELLED"):
        await trying


async def test_skip_branch_requires_a_decision(harness: Harness) -> None:
    await harness.begin()
    await harness.try_(branch())

    async def skip(branch_id: str) -> Any:
        request = admin_pb2.SkipBranchRequest(xid="x", branch_id=branch_id, reason="by hand")
        return (await harness.admin.SkipBranch(request)).transaction

    with refused("FAILED_PRECONDITION", "NOT_DECIDED"):
        await skip("b")
    harness.participant.on("b", "Confirm", refuses("gone"))
    commit = initiator_pb2.CommitRequest(xid="x", branch_ids=["b"], wait_until=2)
    await harness.transactions.Commit(commit)
    await harness.participant.called("b", "Confirm")
    with refused("NOT_FOUND", "UNKNOWN_BRANCH"):
        await skip("c")
    skipped = await skip("b")
    assert skipped.summary.state == CONFIRMED
    assert skipped.branches[0].state == 13
    assert (await skip("b")).summary.state == CONFIRMED


async def test_operator_commands_reject_unknown_xid(harness: Harness) -> None:
    for method in ("Retry", "Pause", "Resume", "Show", "Decide"):
        fields = {} if method == "Show" else {"reason": "r"}
        if method == "Decide":
            fields |= {"decision": 2}  # type: ignore[dict-item]
        request = getattr(admin_pb2, f"{method}TransactionRequest")(xid="nobody", **fields)
        with refused("NOT_FOUND", "UNKNOWN_TRANSACTION"):
            await getattr(harness.admin, f"{method}Transaction")(request)


async def test_explanation_reports_journal_that_accepts_no_writes(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def explanation() -> str:
        shown = await harness.admin.ShowTransaction(admin_pb2.ShowTransactionRequest(xid="x"))
        return as_text(shown.explanation)

    await harness.begin("x")
    gate, writer, now = hold_journal(harness, monkeypatch), harness.coordinator.writer, [0.0]
    monkeypatch.setattr(writer, "_elapsed", lambda: now[0])
    beginning = asyncio.create_task(harness.begin("y"))
    while not harness.coordinator._load.records_in_flight:  # noqa: ASYNC110 - what is waited for has no event
        await asyncio.sleep(0)
    assert "journal" not in await explanation()
    now[0] = group_commit.STALL_TIMEOUT_S
    assert "The journal has accepted no writes for" in await explanation()
    gate.set()
    await beginning
    assert "journal" not in await explanation()


# ---------------------------------------------------------------- participants


async def participants(harness: Harness) -> Any:
    return await harness.registry.ListParticipants(registry_pb2.ListParticipantsRequest())


async def test_participant_registers_renews_and_deregisters(harness: Harness) -> None:
    [view] = (await participants(harness)).participants
    assert (view.name, [action.verb for action in view.actions]) == (
        "inventory",
        ["reserve", "tell"],
    )
    assert view.instances[0].state == registry_pb2.INSTANCE_STATE_LIVE

    renew = registry_pb2.RenewRequest(participant="inventory", instance="inventory-1")
    assert (await harness.registry.Renew(renew)).known
    other = registry_pb2.RenewRequest(participant="inventory", instance="inventory-2")
    assert not (await harness.registry.Renew(other)).known

    leave = registry_pb2.DeregisterRequest(participant="inventory", instance="inventory-1")
    await harness.registry.Deregister(leave)
    await harness.registry.Deregister(leave)
    [view] = (await participants(harness)).participants
    assert view.instances[0].state == registry_pb2.INSTANCE_STATE_DRAINING
    assert not (await harness.registry.Renew(renew)).known


def registration(**fields: Any) -> registry_pb2.RegisterRequest:
    whole = {
        "participant": "points",
        "instance": "points-1",
        "endpoint": "127.0.0.1:1",
        "actions": [registry_pb2.Action(verb="add", kinds=[TCC])],
    }
    return registry_pb2.RegisterRequest(**(whole | fields))


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"participant": ""}, "participant"),
        ({"participant": "Points"}, "participant"),
        ({"participant": "p" * 65}, "participant"),
        ({"instance": ""}, "instance"),
        ({"instance": "a\nb"}, "instance"),
        ({"endpoint": ""}, "endpoint"),
        ({"endpoint": "e" * 257}, "endpoint"),
        ({"actions": []}, "actions"),
        ({"actions": [registry_pb2.Action(verb="add")]}, "actions[0].kinds"),
        ({"actions": [registry_pb2.Action(verb="Add", kinds=[1])]}, "actions[0].verb"),
        ({"actions": [registry_pb2.Action(verb="add", kinds=[1, 0])]}, "actions[0].kinds[1]"),
        ({"actions": [registry_pb2.Action(verb="add", kinds=[42])]}, "actions[0].kinds[0]"),
        ({"actions": [registry_pb2.Action(verb="add", kinds=[1])] * 2}, "actions"),
    ],
)
async def test_invalid_registration_is_rejected_by_field(
    harness: Harness, fields: Any, field: str
) -> None:
    with pytest.raises(Exception, match=r".") as raised:
        await harness.registry.Register(registration(**fields))

    assert raised.value.code().name == "INVALID_ARGUMENT"  # type: ignore[attr-defined]
    assert raised.value.details().startswith(f"{field} ")  # type: ignore[attr-defined]
    assert len((await participants(harness)).participants) == 1


async def test_ping_calls_every_instance(harness: Harness) -> None:
    async with ScriptedParticipant() as other:
        await harness.registry.Register(
            registration(
                participant="inventory",
                instance="inventory-2",
                endpoint=other.endpoint,
                actions=[registry_pb2.Action(verb="reserve", kinds=[TCC])],
            )
        )
        await harness.participant.die()

        other.serves_inspect = True
        request = admin_pb2.PingParticipantRequest(participant="inventory")
        pings = (await harness.admin.PingParticipant(request)).pings

    by_name = {ping.instance: ping.status for ping in pings}
    assert by_name["inventory-2"] == "SERVING"
    assert by_name["inventory-1"].startswith("UNAVAILABLE: ")
    with refused("FAILED_PRECONDITION", "UNKNOWN_PARTICIPANT"):
        await harness.admin.PingParticipant(admin_pb2.PingParticipantRequest(participant="nobody"))
