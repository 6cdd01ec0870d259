"""A branch receives the shared results of the branches in its `after`, and a Confirm more."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import trypact
from sqlalchemy import Connection
from trypact import errors, message, saga, tcc
from trypact._shared.protocol.limits import RESULT_BYTES_MAX, SHARED_RESULTS_MAX
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact.outbox import BranchPublisher, transaction_message
from trypact.testing import Environment, NotConformant, StandIn, conformance

from tests.support.world import World


@dataclass
class Booking:
    number: int


class Agency:
    """Steps that return their request, and record their calls."""

    def __init__(self, folder: Path) -> None:
        fence = SqlAlchemyFence(sqlite_engine(folder / "agency.db"))
        fence.create_tables()
        self.participant = trypact.Participant("agency", fence=fence)
        self.calls: dict[str, trypact.Call[Any]] = {}

        def record(call: trypact.Call[Any], connection: Connection) -> Any:
            self.calls[f"{call.operation} {call.branch_id}"] = call
            if call.request == "refuse":
                raise trypact.Refuse("no")
            return call.request

        @self.participant.saga("step")
        class Step:
            try_ = cancel = staticmethod(record)

        @self.participant.tcc("place")
        class Place:
            try_ = confirm = cancel = staticmethod(record)

        self.participant.message("mail")(record)


@pytest.fixture
def agency(tmp_path: Path) -> Agency:
    return Agency(tmp_path)


def shared(name: str, result: Any, *after: str) -> trypact.Branch:
    return saga("agency.step", result, id=name, after=after, share_result=True)


async def test_step_receives_only_shared_results_of_its_after(agency: Agency) -> None:
    steps = [
        shared("earlier", 1),
        shared("flight", Booking(7), "earlier"),
        shared("empty", None),
        saga("agency.step", "secret", id="private"),
        saga("agency.step", id="pay", after=["flight", "empty", "private"]),
    ]
    async with Environment([agency.participant]) as env:
        await env.execute("trip", steps)

    call = agency.calls["try pay"]
    assert set(call.shared_results) == {"flight", "empty"}
    assert (call.result_of("flight", Booking), call.result_of("empty")) == (Booking(7), None)
    with pytest.raises(errors.ParticipantError, match="needs share_result"):
        call.result_of("private")


async def test_confirm_receives_the_results_of_its_followers_up_to_the_pivot(agency: Agency):
    steps = [
        tcc("agency.place"),
        shared("coupon", 1, "place"),
        shared("indirect", 2, "coupon"),
        saga("agency.step", "secret", id="private", after=["place"]),
        saga(
            "agency.step",
            3,
            id="pay",
            after=["place", "indirect", "private"],
            pivot=True,
            share_result=True,
        ),
        shared("ship", 4, "place", "pay"),
    ]
    async with Environment([agency.participant]) as env:
        # The Confirm that arrives is a retry, which another coordinator sends after "ship".
        env.faults("agency.place", "confirm").hang()
        await env.execute("order", steps, wait_until="decided")
        await env.advance(seconds=1)
        assert "try ship" in agency.calls
        assert "confirm place" not in agency.calls
        await env.restart()
        await env.run_until_idle()

    assert agency.calls["try place"].shared_results == {}
    assert agency.calls["confirm place"].shared_results == {"coupon": b"1", "pay": b"3"}


async def test_cancel_receives_no_results_of_its_followers(agency: Agency):
    steps = [tcc("agency.place"), shared("pay", 1, "place"), shared("check", "refuse", "pay")]
    async with Environment([agency.participant]) as env:
        with pytest.raises(trypact.TransactionCancelled):
            await env.execute("order", steps)
        await env.run_until_idle()

    assert not agency.calls["cancel place"].has_result_of("pay")


async def test_typed_action_finds_its_result_whatever_the_ids_are(agency: Agency):
    place = trypact.TccAction("agency.place", request=Booking, result=Booking)
    step = trypact.SagaAction("agency.step", request=Booking, result=Booking)
    other = trypact.SagaAction("bank.step", request=Booking, result=Booking)
    steps = [
        tcc(place, Booking(1)),
        saga(other, Booking(2), after=[place], share_result=True),
        saga(step, Booking(3), after=[place], share_result=True),
        saga(step, Booking(4), share_result=True),
        message("agency.mail", after=[step]),
    ]
    async with Environment([agency.participant, StandIn(other, lambda booking: booking)]) as env:
        await env.execute("order", steps)
        await env.run_until_idle()

    confirm, mail = agency.calls["confirm place"], agency.calls["deliver mail"]
    assert (confirm.result_of(other), confirm.result_of(step)) == (Booking(2), Booking(3))
    assert (mail.has_result_of(step), mail.has_result_of(other)) == (True, False)
    with pytest.raises(errors.ParticipantError, match="one of the ids 'step-2', 'step-3'"):
        mail.result_of(step)
    assert agency.calls["try place"].try_result(place) is None
    assert confirm.try_result(place) == Booking(1)
    with pytest.raises(errors.ParticipantError, match=r"cannot take agency\.step"):
        confirm.try_result(step)


async def test_cancel_receives_the_results_of_its_try_after_a_crash(agency: Agency) -> None:
    steps = [shared("flight", 7), saga("agency.step", id="pay", after=["flight"])]
    async with Environment([agency.participant]) as env:
        env.faults("agency.step", "try").pass_through().lose_reply()
        await env.execute("trip", steps, wait_until="begun")
        await env.advance(seconds=1)
        env.crash()
        await env.advance(minutes=5)
        await env.restart()
        await env.run_until_idle()

    assert agency.calls["cancel pay"].result_of("flight") == 7


async def test_message_after_a_cancel_lacks_the_refused_step(agency: Agency) -> None:
    mail = message("agency.mail", on="cancel", after=["flight", "car"])
    async with Environment([agency.participant]) as env:
        with pytest.raises(trypact.TransactionCancelled):
            await env.execute(
                "trip", [shared("flight", 7), shared("car", "refuse", "flight"), mail]
            )
        await env.run_until_idle()

    assert agency.calls["deliver mail"].shared_results == {"flight": b"7"}


async def test_interactive_step_shares_its_result(agency: Agency) -> None:
    async with Environment([agency.participant]) as env, env.transaction("trip", requires=[]) as tx:
        await tx.try_("agency.step", 7, kind="saga", id="flight", share_result=True)
        await tx.try_("agency.step", kind="saga", id="pay", after=["flight"])

    assert agency.calls["try pay"].result_of("flight") == 7


async def test_joined_service_finds_a_result_by_its_own_id(
    world: World, client: trypact.Client, agency: Agency
) -> None:
    async with agency.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        async with client.transaction("trip", requires=[]) as tx:
            await tx.try_("agency.step", 1, kind="saga", id="flight", share_result=True)
            outgoing = await tx.outgoing("agency/book")
            async with client.joined(outgoing.headers.items()) as joined:
                await joined.try_("agency.step", 2, kind="saga", id="flight", share_result=True)
                await joined.try_("agency.step", kind="saga", id="pay", after=["flight"])
            outgoing.set_status(200)
            await tx.try_("agency.step", kind="saga", id="pay", after=["flight", "book/flight"])

    assert agency.calls["try book/pay"].shared_results == {"flight": b"2"}
    assert agency.calls["try pay"].shared_results == {"flight": b"1", "book/flight": b"2"}


async def test_transaction_of_an_outbox_shares_results(
    world: World, client: trypact.Client, agency: Agency
) -> None:
    steps = [shared("flight", 7), saga("agency.step", id="pay", after=["flight"])]
    async with agency.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        await BranchPublisher(client).publish([transaction_message("trip", steps, xid="stored")])
        await client.wait("stored")

    assert agency.calls["try pay"].result_of("flight") == 7


@pytest.mark.long
async def test_conformance_passes_the_given_results_to_the_handler(
    agency: Agency, caplog: pytest.LogCaptureFixture
) -> None:
    @agency.participant.message("bill")
    def bill(call: trypact.Call[Any], connection: Connection) -> None:
        assert call.result_of("flight", Booking) == Booking(7)

    waived = ["probe", "refused-payload", "restart"]
    results = {"flight": Booking(7)}
    await conformance(agency.participant, "agency.bill", shared_results=results, waive=waived)
    with pytest.raises(NotConformant):
        await conformance(agency.participant, "agency.bill", waive=waived)
    assert "shared_results=" in caplog.text


async def test_coordinator_sends_the_largest_results_and_rejects_one_more(
    world: World, client: trypact.Client, agency: Agency
) -> None:
    result = "x" * (RESULT_BYTES_MAX - 2)

    def steps(count: int) -> list[trypact.Branch]:
        names = [f"seat-{number}" for number in range(count)]
        payments = [saga("agency.step", id=f"pay-{number}", after=names) for number in range(12)]
        return [*(shared(name, result) for name in names), *payments]

    async with agency.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
        await server.wait_registered()
        with pytest.raises(errors.LimitExceeded, match=r"8 branches with share_result, .* got 9"):
            await client.execute("trip", steps(SHARED_RESULTS_MAX + 1))
        assert not agency.calls
        await client.execute("trip", steps(SHARED_RESULTS_MAX))

    call = agency.calls["try pay-11"]
    assert list(map(call.result_of, call.shared_results)) == [result] * SHARED_RESULTS_MAX
