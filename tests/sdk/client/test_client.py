"""The async client against a real coordinator and a real participant."""

import asyncio

import pytest
import trypact
from trypact import errors, message, notice, saga, tcc
from trypact._enums import BranchState, Decision, State
from trypact.contrib.http import status_of

from tests.support.servers.process import free_address
from tests.support.waiting import SECONDS_MAX
from tests.support.world import Frozen, World, freeze

# ---------------------------------------------------------------- one-shot transactions


async def test_client_execute_confirms_all_branches(world: World, client: trypact.Client) -> None:
    outcome = await client.execute(
        "order.submit",
        [
            tcc("bank.freeze", freeze(30), id="money"),
            saga("bank.pay", freeze(20)),
            message("bank.mail", {"to": "ann"}, after=["money"]),
        ],
        labels={"order": "17"},
    )
    await world.bank.until(lambda: ("deliver", "mail") in world.bank.calls)

    assert (outcome.state, outcome.decision) == (State.CONFIRMED, Decision.CONFIRM)
    assert outcome.confirmed
    assert outcome.settled
    assert outcome.result("money", Frozen) == Frozen(30)
    assert outcome.result("pay") == {"frozen": 20}
    assert outcome.branch("pay").state is BranchState.CONFIRMED
    assert world.bank.account == (50, 20)


async def test_client_execute_raises_refusing_branch_and_reason(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(trypact.TransactionCancelled) as caught:
        await client.execute(
            "order.submit",
            [
                tcc("bank.freeze", freeze(30)),
                tcc("bank.freeze", freeze(500), id="too-much", after=["freeze"]),
            ],
            xid="order-17",
            wait_until="settled",
        )

    assert caught.value.refused_branch_id == "too-much"
    assert caught.value.reason == "TOO_LITTLE: 500 wanted"
    assert caught.value.xid == "order-17"
    assert caught.value.outcome.state is State.CANCELLED
    assert world.bank.account == (100, 0)


async def test_client_repeated_execute_returns_the_same_outcome(
    world: World, client: trypact.Client
) -> None:
    branches = [tcc("bank.freeze", freeze(30))]
    outcomes = [await client.execute("order.submit", branches, xid="17") for _ in range(2)]

    assert outcomes[0] == outcomes[1]
    assert world.bank.account == (70, 0)


async def test_client_execute_can_return_at_the_decision(
    world: World, client: trypact.Client
) -> None:
    outcome = await client.execute("order", [tcc("bank.freeze", freeze(30))], wait_until="decided")

    assert outcome.confirmed
    assert (await client.wait(outcome.xid)).settled
    assert (await client.get(outcome.xid)).state is State.CONFIRMED
    assert (await client.decision(outcome.xid)).decision is Decision.CONFIRM


async def test_transaction_of_a_failing_handler_is_failed_at_its_deadline(
    world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    branches = [tcc("bank.freeze", {})]
    await client.execute("order", branches, xid="17", timeout=SECONDS_MAX, wait_until="begun")
    await world.until_branch("17", "freeze", lambda branch: branch.failures > 0)
    await world.skip_time("17", SECONDS_MAX, monkeypatch)

    with pytest.raises(trypact.TransactionFailed, match="the handler raised KeyError") as caught:
        await client.execute("order", branches, xid="17", timeout=SECONDS_MAX, wait_until="decided")

    assert caught.value.failed_branch_id == "freeze"
    assert status_of(caught.value).status == 409


async def test_transaction_of_a_pending_try_is_cancelled_at_its_deadline(
    world: World, client: trypact.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    branches = [tcc("bank.freeze", freeze(1, pending=True))]
    await client.execute("order", branches, xid="17", timeout=SECONDS_MAX, wait_until="begun")
    await world.until_branch("17", "freeze", lambda branch: branch.pending)
    await world.skip_time("17", SECONDS_MAX, monkeypatch)

    with pytest.raises(trypact.TransactionCancelled) as caught:
        await client.execute("order", branches, xid="17", timeout=SECONDS_MAX)

    assert type(caught.value) is trypact.TransactionCancelled
    assert status_of(caught.value) == (409, "cancelled", {})


async def test_invalid_payload_fails_an_interactive_transaction(
    world: World, client: trypact.Client
) -> None:
    with pytest.raises(trypact.TransactionFailed, match="invalid payload: the value is not JSON"):
        async with client.transaction("order") as tx:
            await tx.try_("bank.freeze", b"[1,")


async def test_invalid_payload_fails_the_transaction(world: World, client: trypact.Client) -> None:
    with pytest.raises(trypact.TransactionFailed) as caught:
        await client.execute("order", [tcc("bank.freeze", b"[1,")])

    assert caught.value.reason.startswith("invalid payload: the value is not JSON")
    assert (caught.value.failed_branch_id, caught.value.refused_branch_id) == ("freeze", "")


@pytest.mark.parametrize(
    ("arguments", "error", "pattern"),
    [
        ({"branches": []}, errors.InvalidRequest, "branches must have 1 to 256 items, got 0"),
        ({"xid": "a\nb"}, errors.InvalidRequest, "xid"),
        ({"xid": "x" * 4096}, errors.LimitExceeded, "xid"),
        ({"branches": [tcc("unknown.freeze")]}, errors.UnknownParticipant, "unknown"),
        ({"branches": [tcc("bank.freese")]}, errors.UnknownAction, "freese"),
        ({"branches": [message("bank.freeze")]}, errors.KindNotServed, "message"),
        ({"branches": [tcc("freeze")]}, errors.InvalidRequest, "participant.verb"),
        (
            {"branches": [tcc("bank.freeze", id="a"), saga("bank.pay", id="a")]},
            errors.InvalidRequest,
            "must be unique, but another branch has the id",
        ),
        (
            {"branches": [tcc("bank.freeze", after=["pay"])]},
            errors.InvalidRequest,
            "'pay', which is not a branch",
        ),
        (
            {"branches": [tcc("bank.freeze", b"x" * 262144, id=str(i)) for i in range(12)]},
            errors.LimitExceeded,
            "payload",
        ),
        (
            {"branches": [tcc("bank.freeze", b"x" * 262144, id=str(i)) for i in range(20)]},
            errors.LimitExceeded,
            "too large",
        ),
    ],
)
async def test_client_invalid_request_raises_specific_error_without_calls(
    world: World,
    client: trypact.Client,
    arguments: dict[str, object],
    error: type[errors.TrypactError],
    pattern: str,
) -> None:
    full: dict[str, object] = {"name": "order", "branches": [tcc("bank.freeze")], **arguments}

    with pytest.raises(error, match=pattern):
        await client.execute(**full)  # type: ignore[arg-type]
    assert world.bank.calls == []


async def test_client_invalid_request_error_names_the_field(client: trypact.Client) -> None:
    with pytest.raises(errors.InvalidRequest) as caught:
        await client.execute("order", [tcc("bank.freeze", id="a b")])

    assert [violation.field for violation in caught.value.violations] == ["branches[0].id"]


async def test_client_execute_with_other_content_raises_xid_conflict(
    client: trypact.Client,
) -> None:
    await client.execute("order", [tcc("bank.freeze", freeze(1))], xid="17")

    with pytest.raises(errors.XidConflict):
        await client.execute("order", [tcc("bank.freeze", freeze(2))], xid="17")


async def test_client_unknown_xid_is_not_reported_as_cancelled(client: trypact.Client) -> None:
    with pytest.raises(errors.UnknownTransaction):
        await client.get("never")
    with pytest.raises(errors.UnknownTransaction):
        await client.wait("never")
    assert await client.decision("never") == (Decision.UNKNOWN, False, False)


async def test_client_xid_cancelled_while_unknown_cannot_start(
    world: World, client: trypact.Client
) -> None:
    assert (await client.decision("17", cancel_if_unknown=True)).decision is Decision.CANCEL

    with pytest.raises(errors.RequestRefused):
        await client.execute("order", [tcc("bank.freeze", freeze(30))], xid="17")
    assert world.bank.calls == []


# ---------------------------------------------------------------- unavailable coordinator


async def test_client_without_coordinator_raises_unknown_or_unavailable() -> None:
    endpoint = free_address()
    async with trypact.Client(endpoint, request_timeout=0.05) as client:
        with pytest.raises(trypact.OutcomeUnknown, match=endpoint) as caught:
            await client.execute("order", [tcc("bank.freeze")], xid="17")
        assert caught.value.xid == "17"
        with pytest.raises(trypact.CoordinatorUnavailable, match=endpoint):
            await client.get("17")
        with pytest.raises(trypact.CoordinatorUnavailable, match=endpoint):
            await client.ping()


async def test_client_connects_to_a_coordinator_started_later(world: World) -> None:
    await world.stop()
    async with trypact.Client(world.endpoint, request_timeout=SECONDS_MAX) as client:
        request = asyncio.create_task(client.decision("17"))
        await asyncio.sleep(0)
        await world.start()

        assert (await request).decision is Decision.UNKNOWN


async def test_client_execute_survives_coordinator_restart(
    world: World, client: trypact.Client
) -> None:
    branches = [tcc("bank.freeze", freeze(30, hold=True))]
    request = asyncio.create_task(client.execute("order", branches, xid="17"))
    await asyncio.to_thread(world.bank.holding.wait, SECONDS_MAX)
    await world.stop()
    world.bank.release.set()
    await world.start()

    assert (await request).confirmed
    assert world.bank.account == (70, 0)


@pytest.mark.real_time
async def test_client_gets_outcome_by_xid_after_request_timeout(
    world: World, client: trypact.Client
) -> None:
    branches = [tcc("bank.freeze", freeze(30, hold=True))]
    await client.execute("order", branches, xid="17", wait_until="begun")
    async with trypact.Client(world.endpoint, request_timeout=0.3) as hasty:
        pattern = (
            r"17 is undecided after [\d.]+ s: branch freeze \(bank\.freeze\) has no answer yet"
        )
        with pytest.raises(trypact.OutcomeUnknown, match=pattern):
            await hasty.execute("order", branches, xid="17")
        with pytest.raises(trypact.OutcomeUnknown):
            await hasty.wait("17")
        world.bank.release.set()

        assert (await hasty.wait("17", request_timeout=SECONDS_MAX)).confirmed
        assert (await client.execute("order", branches, xid="17")).confirmed


async def test_client_ping_returns_round_trip_time(client: trypact.Client) -> None:
    assert 0 < await client.ping() < 5


async def test_client_reports_an_address_that_is_not_a_coordinator(world: World) -> None:
    async with (
        world.bank.participant.serve() as server,
        trypact.Client(server.endpoint, request_timeout=SECONDS_MAX) as client,
    ):
        with pytest.raises(trypact.CoordinatorUnavailable, match="is not a trypact coordinator"):
            await client.get("17")


async def test_client_close_ends_requests_of_other_tasks(world: World) -> None:
    client = trypact.Client(world.endpoint, request_timeout=60.0)
    branches = [tcc("bank.freeze", freeze(30, hold=True))]
    request = asyncio.create_task(client.execute("order", branches, xid="17"))
    await asyncio.to_thread(world.bank.holding.wait, SECONDS_MAX)
    await client.close()

    with pytest.raises(trypact.OutcomeUnknown, match="this client was closed"):
        await request


async def test_client_raises_after_close(client: trypact.Client) -> None:
    await client.close()

    with pytest.raises(trypact.CoordinatorUnavailable) as get_error:
        await client.get("17")
    assert str(get_error.value) == "this client is closed"
    with pytest.raises(trypact.CoordinatorUnavailable) as execute_error:
        await client.execute("order", [tcc("bank.freeze")])
    assert str(execute_error.value) == "this client is closed; the transaction was not started"


# ---------------------------------------------------------------- PENDING


async def test_client_report_completes_a_pending_try(world: World, client: trypact.Client) -> None:
    branches = [tcc("bank.freeze", freeze(0, pending=True))]
    request = asyncio.create_task(client.execute("order", branches, xid="17"))
    await world.bank.until(lambda: ("try", "freeze") in world.bank.calls)

    def complete() -> None:
        with world.bank.engine.begin() as connection:
            world.bank.fence.complete(connection, "17", "freeze", "try", ok={"frozen": 7})

    await asyncio.to_thread(complete)
    reported = await client.report("17", "freeze", "try", ok={"frozen": 7})
    outcome = await request

    assert reported.decision in (Decision.UNDECIDED, Decision.CONFIRM)
    assert outcome.result("freeze", Frozen) == Frozen(7)


async def test_client_report_of_a_refusal_cancels(world: World, client: trypact.Client) -> None:
    branches = [tcc("bank.freeze", freeze(0, pending=True))]
    request = asyncio.create_task(client.execute("order", branches, xid="17"))
    await world.bank.until(lambda: ("try", "freeze") in world.bank.calls)

    def complete() -> None:
        with world.bank.engine.begin() as connection:
            world.bank.fence.complete(connection, "17", "freeze", "try", refused="no")

    await asyncio.to_thread(complete)
    await client.report("17", "freeze", "try", refused="no")

    with pytest.raises(trypact.TransactionCancelled, match="no"):
        await request
    late = await client.report("17", "freeze", "try", ok=None)
    assert late == (Decision.CANCEL, False)


async def test_notice_is_delivered_after_any_decision(world: World, client: trypact.Client) -> None:
    outcome = await client.execute("order", [notice("bank.mail", {"n": 1}, on="any", id="n")])
    await world.bank.until(lambda: ("deliver", "n") in world.bank.calls)

    assert outcome.confirmed
