"""Services with tokens of their own: owners, joining, narrow scopes and reserved xids."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import trypact
from google.protobuf.struct_pb2 import Struct
from trypact import errors
from trypact._enums import Decision, Kind
from trypact.contrib.interceptors import SyncClientInterceptor
from trypact.outbox import BranchPublisher, Message, Unknown
from trypact.v1 import admin_pb2, admin_pb2_grpc
from trypact_coordinator.audit import AuditQuery
from trypact_coordinator.runtime.coordinator import Coordinator

from tests.sdk.client.grpc_seller import amount, calling, handlers, stub
from tests.support.world import World

FREEZE = trypact.tcc("bank.freeze", {"amount": 1})
TOKENS = {
    "shop": ["initiator", "xid:order-"],
    "seller": ["initiator:bank.freeze"],
    "mailer": ["initiator:bank.mail"],
    "other": ["initiator"],
    "bank": ["participant:bank"],
    "sms": ["participant:sms"],
    "ada": ["viewer"],
}


class Services:
    """Runs code as one of several services, each with its token."""

    def __init__(self, world: World, coordinator: Coordinator) -> None:
        self.world, self.coordinator = world, coordinator
        self.secrets: dict[str, str] = {}

    @contextlib.contextmanager
    def token(self, name: str) -> Iterator[None]:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("TRYPACT_TOKEN", self.secrets[name])
            yield

    @contextlib.asynccontextmanager
    async def client(self, name: str) -> AsyncIterator[trypact.Client]:
        with self.token(name):
            async with trypact.Client(self.world.endpoint) as client:
                yield client

    async def timeline(self, xid: str) -> list[tuple[str, str]]:
        """Return the events that have an actor, as an operator sees them."""
        metadata = (("authorization", f"Bearer {self.secrets['ada']}"),)
        async with grpc.aio.insecure_channel(self.world.endpoint) as channel:
            admin: Any = admin_pb2_grpc.AdminServiceStub(channel)
            request = admin_pb2.ShowTransactionRequest(xid=xid)
            shown = await admin.ShowTransaction(request, metadata=metadata)
        entries = [entry for entry in shown.transaction.timeline if entry.actor]
        assert all(entry.actor in entry.detail for entry in entries)
        return [(entry.event, entry.actor) for entry in entries]


@pytest.fixture
async def services(tmp_path: Path) -> AsyncIterator[Services]:
    """The bank is registered once, because its heartbeats would send the tokens of others."""
    world = World(tmp_path)
    world.settings |= {"heartbeat_interval_ms": 600_000, "heartbeat_timeout_ms": 3_600_000}
    await world.start()
    assert world.coordinator is not None
    services = Services(world, world.coordinator.coordinator)
    for name, scopes in TOKENS.items():
        services.secrets[name] = (await services.coordinator.tokens.create(name, scopes, "test"))[1]
    with services.token("bank"):
        async with world.bank.participant.serve(coordinator=world.endpoint, grace=0.1) as server:
            await server.wait_registered()
            yield services
    await world.stop()
    world.bank.engine.dispose()


async def test_handler_and_timeline_name_the_owner(
    services: Services, monkeypatch: pytest.MonkeyPatch
) -> None:
    initiators: list[str] = []
    monkeypatch.setattr(services.world.bank, "note", lambda call: initiators.append(call.initiator))

    async with services.client("shop") as shop:
        await shop.execute("order", [FREEZE], xid="order-1")

    assert initiators == ["shop", "shop"]
    assert await services.timeline("order-1") == [("begun", "shop")]


async def test_owner_keeps_its_transactions_after_a_rotation_and_their_retention(
    services: Services,
) -> None:
    coordinator = services.coordinator
    async with services.client("shop") as shop:
        await shop.execute("order", [FREEZE], xid="17")
    services.secrets["shop"] = (await coordinator.tokens.rotate("shop", 0, "test"))[1]
    await coordinator.writer.flush()
    assert (await coordinator._journal.prune(coordinator.clock.now() + 10**9, 10)).count == 1

    async with services.client("shop") as shop:
        assert (await shop.execute("order", [FREEZE], xid="17")).confirmed
    async with services.client("other") as other:
        with pytest.raises(errors.NotAllowed, match="belongs to an initiator other than"):
            await other.execute("order", [FREEZE], xid="17")
    for name, decision in (("bank", Decision.CONFIRM), ("sms", Decision.WITHHELD)):
        async with services.client(name) as participant:
            statuses = await participant.decisions(["17", "18"])
            assert [status.decision for status in statuses] == [decision, Decision.UNKNOWN]
    async with services.client("bank") as bank:
        assert (await bank.decision("17")).closed


async def test_denied_request_of_a_stream_is_audited(services: Services) -> None:
    async with services.client("mailer") as mailer:
        with pytest.raises(errors.NotAllowed):
            await mailer.execute("theft", [FREEZE])

    await services.coordinator.audit.close()
    query, end = AuditQuery(actor="mailer"), ((1 << 63) - 1, 0, 0)
    (row,) = await services.coordinator.audit.find(query, end, 9)
    assert row.entry.result == "denied"
    assert "--add-scope initiator:bank.freeze" in row.entry.detail
    assert services.world.bank.calls == []


async def test_repeated_request_gets_its_outcome_after_its_scope_was_removed(
    services: Services,
) -> None:
    async with services.client("seller") as seller:
        await seller.execute("order", [FREEZE], xid="17")
    await services.coordinator.tokens.update("seller", ["initiator:x"], ["initiator:bank.freeze"])

    async with services.client("seller") as seller:
        assert (await seller.execute("order", [FREEZE], xid="17")).confirmed
        with pytest.raises(errors.NotAllowed):
            await seller.execute("order", [FREEZE], xid="18")


async def test_transaction_without_an_owner_belongs_to_tokens_that_could_have_started_it(
    services: Services,
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("TRYPACT_TOKEN")
        async with trypact.Client(services.world.endpoint) as without_token:
            await without_token.execute("order", [FREEZE], xid="17")

    async with services.client("seller") as seller:
        assert (await seller.execute("order", [FREEZE], xid="17")).confirmed
    async with services.client("mailer") as mailer:
        with pytest.raises(errors.NotAllowed):
            await mailer.get("17")
        with pytest.raises(errors.NotAllowed):
            async with mailer.joined({"trypact-xid": "17", "trypact-call": "x"}.items()):
                pass


async def test_prefix_stays_reserved_until_its_name_has_a_token_without_it(
    services: Services,
) -> None:
    tokens = services.coordinator.tokens
    await tokens.revoke("shop")
    async with services.client("other") as other:
        with pytest.raises(errors.NotAllowed, match="--add-scope xid:order-"):
            await other.decision("order-5", cancel_if_unknown=True)
        await tokens.create("shop", ["initiator"], "test")
        await other.decision("order-5", cancel_if_unknown=True)

        assert (await other.get("order-5")).reason == "'other' cancelled it before it was started"


async def test_client_lists_the_actions_that_its_token_may_name(services: Services) -> None:
    async with services.client("seller") as seller:
        assert await seller.actions() == {"bank.freeze": {Kind.TCC}}


async def test_outbox_keeps_its_messages_while_its_token_is_invalid(services: Services) -> None:
    await services.coordinator.tokens.revoke("mailer")

    async with services.client("mailer") as mailer:
        (result,) = await BranchPublisher(mailer).publish([Message("bank.mail", {}, id="m")])

    assert isinstance(result, Unknown)


# ---------------------------------------------------------------- joining


@contextlib.asynccontextmanager
async def seller_service(services: Services, next_address: str = "") -> AsyncIterator[str]:
    """Serve a method that freezes its amount and calls the next service."""

    async def sell(request: Struct, context: Any) -> Struct:
        async with (
            services.client("seller") as seller,
            seller.joined(context.invocation_metadata()) as tx,
        ):
            await tx.try_("bank.freeze", {"amount": request["amount"]})
            if next_address:
                async with calling(next_address, "Sell") as call_next:
                    await call_next(request)
        return request

    server = grpc.aio.server(handlers=[handlers({"Sell": sell})])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(0)


@pytest.mark.parametrize("is_sync", [False, True])
async def test_services_with_other_tokens_join_through_nested_calls(
    services: Services, is_sync: bool
) -> None:
    def run_sync(address: str) -> None:
        plain = grpc.insecure_channel(address)
        with (
            services.token("shop"),
            trypact.SyncClient(services.world.endpoint) as shop,
            grpc.intercept_channel(plain, SyncClientInterceptor()) as channel,
            shop.transaction("order", xid="17", requires=[]),
        ):
            stub(channel, "Sell")(amount(10))

    async def run(address: str) -> None:
        async with (
            services.client("shop") as shop,
            calling(address, "Sell") as sell,
            shop.transaction("order", xid="17", requires=[]),
        ):
            await sell(amount(10))

    async with seller_service(services) as inner, seller_service(services, inner) as outer:
        # The second run must get the secret of the first.
        for _ in range(2):
            await (asyncio.to_thread(run_sync, outer) if is_sync else run(outer))

    assert services.world.bank.account == (80, 0)
    assert await services.timeline("17") == [("begun", "shop"), *[("registered", "seller")] * 2]


async def test_secret_of_a_call_opens_no_other_call_or_transaction(services: Services) -> None:
    async with services.client("shop") as shop:
        async with shop.transaction("order", xid="18", requires=[]) as earlier:
            await earlier.try_("bank.freeze", {"amount": 1})
        async with shop.transaction("order", xid="17", requires=[]) as tx:
            await tx.try_("bank.freeze", {"amount": 1})
            with trypact.optional():
                call = await tx.outgoing("sell")
            call.set_status(403)
            changes = [{"trypact-call": "pay"}, {"trypact-xid": "18"}, {"trypact-secret": ""}]
            # The owner is no exception, because it may have taken the headers from any request.
            for change, name in itertools.product(changes, ["other", "shop"]):
                async with services.client(name) as other:
                    with pytest.raises(errors.NotAllowed, match="trypact-secret"):
                        async with other.joined((call.headers | change).items()) as joined:
                            await joined.try_("bank.freeze", {"amount": 50})

    assert tx.outcome.confirmed
    assert services.world.bank.account == (98, 0)


async def test_joined_service_cancels_by_failing_and_reads_only_its_own_results(
    services: Services,
) -> None:
    async with services.client("shop") as shop:
        with pytest.raises(errors.TransactionCancelled, match="in call sell: KeyError"):
            async with shop.transaction("order", xid="17", requires=[]) as tx:
                await tx.try_("bank.freeze", {"amount": 1})
                call = await tx.outgoing("sell")
                async with services.client("seller") as seller:
                    with pytest.raises(KeyError):
                        async with seller.joined(call.headers.items()) as joined:
                            await joined.try_("bank.freeze", {"amount": 2})
                            raise KeyError("price")
                    with pytest.raises(errors.TransactionCancelled) as cancelled:
                        async with seller.joined(call.headers.items()) as joined:
                            await joined.try_("bank.freeze", {"amount": 3}, id="late")
                call.set_status(409)

    results = {branch.id: bool(branch.result) for branch in cancelled.value.outcome.branches}
    assert results == {"freeze": False, "sell/freeze": True}
    assert ("decided cancel", "seller") in await services.timeline("17")


async def test_owner_cannot_join_its_one_shot_transaction_through_a_forged_call(
    services: Services,
) -> None:
    async with services.client("shop") as shop:
        await shop.execute("order", [trypact.tcc("bank.freeze", {"amount": 1})], xid="17")
        with pytest.raises(errors.NotAllowed, match="is not interactive"):
            async with shop.joined([("trypact-xid", "17"), ("trypact-call", "call")]):
                pass
