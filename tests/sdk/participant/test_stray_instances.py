"""The coordinator expects the fence of the first instance, even before the first call."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
import trypact
from structlog.testing import capture_logs
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact_coordinator.ports import KnownFence

from tests.support.http_participant import SECRET, Deployment, deployed, served
from tests.support.servers.process import free_port
from tests.support.waiting import until

pytestmark = pytest.mark.processes

CREDIT = [trypact.saga("bank.credit")]


class InstanceWithOwnFile:
    """An instance with an SQLite file of its own, which may be the database of a tenant."""

    def __init__(self, file: Path, has_tenants: bool, participant: str = "bank") -> None:
        self.name, self.credits = file.stem, []
        self.fence = SqlAlchemyFence(sqlite_engine(file, poolclass=sa.NullPool))
        self.fence.create_tables()
        self.participant = (
            trypact.Participant(participant, fence={"a": self.fence}, database=lambda call: "a")
            if has_tenants
            else trypact.Participant(participant, fence=self.fence)
        )
        self.participant.saga("credit")(
            SimpleNamespace(
                try_=lambda call, connection: self.credits.append(call.xid),
                cancel=lambda call, connection: None,
            )
        )

    @contextlib.asynccontextmanager
    async def registered(self, site: Deployment) -> AsyncIterator[None]:
        address = site.server.address
        async with self.participant.serve(
            coordinator=address, instance=self.name, grace=0.1
        ) as server:
            await server.wait_registered()
            yield


Banks = tuple[InstanceWithOwnFile, InstanceWithOwnFile]


@pytest.fixture(params=["one database", "tenants"])
def banks(request: pytest.FixtureRequest, tmp_path: Path) -> Banks:
    has_tenants = request.param == "tenants"
    return InstanceWithOwnFile(tmp_path / "healthy.db", has_tenants), InstanceWithOwnFile(
        tmp_path / "stray.db", has_tenants
    )


async def learned(site: Deployment) -> None:
    await until(lambda: site.server.coordinator._journal.objects.all(KnownFence))


@pytest.mark.one_case
async def test_stray_instance_gets_no_call_when_it_registers_before_any_traffic(
    banks: Banks, tmp_path: Path
) -> None:
    healthy, stray = banks
    async with deployed(tmp_path, heartbeat_timeout_ms="60s") as site, healthy.registered(site):
        await learned(site)
        async with stray.registered(site):
            await asyncio.gather(*(site.client.execute("pay", CREDIT) for _ in range(6)))
            ping = await site.command("participant ping bank -o json", code=1)

    assert (len(healthy.credits), stray.credits) == (6, [])
    assert "the instance stray at " in ping.out
    assert f"not {healthy.fence.identity()}, as supplied by the instance healthy at " in ping.out


@pytest.mark.one_case
async def test_dev_coordinator_accepts_a_new_fence_only_when_the_old_one_is_unused(
    banks: Banks, tmp_path: Path
) -> None:
    first, second = banks

    async def pay(site: Deployment) -> None:
        await asyncio.gather(*(site.client.execute("pay", CREDIT) for _ in range(6)))

    def has_logged(event: str) -> bool:
        return any(each["event"] == event for each in logs)

    async with deployed(tmp_path, any_fence="true", heartbeat_timeout_ms="60s") as site:
        with capture_logs() as logs:
            async with contextlib.AsyncExitStack() as first_runs:
                await first_runs.enter_async_context(first.registered(site))
                await learned(site)
                async with second.registered(site):
                    await until(lambda: has_logged("an instance has another fence"))
                    await pay(site)
                    assert (len(first.credits), second.credits) == (6, [])
                    assert not has_logged("a participant has a new fence")

                    await first_runs.aclose()

                    # Before any call, because a request with a used key causes none.
                    await until(lambda: has_logged("a participant has a new fence"))
                    await pay(site)

    assert (len(first.credits), len(second.credits)) == (6, 6)
    assert any("keys and xids stay used" in each.get("note", "") for each in logs)


async def test_dev_coordinator_stores_no_order_in_the_database_of_a_second_developer(
    tmp_path: Path,
) -> None:
    bank = InstanceWithOwnFile(tmp_path / "bank.db", has_tenants=False)
    ann, bob = (InstanceWithOwnFile(tmp_path / f"{n}.db", False, "orders") for n in ("ann", "bob"))
    stored: list[str] = []

    async def order(developer: InstanceWithOwnFile) -> None:
        await clients[developer].execute(
            "pay", CREDIT, store=lambda *_: stored.append(developer.name)
        )

    with capture_logs() as logs:
        async with (
            deployed(tmp_path, any_fence="true") as site,
            contextlib.AsyncExitStack() as stack,
        ):
            clients = {
                each: await stack.enter_async_context(
                    trypact.Client(site.server.address, participant=each.participant)
                )
                for each in (ann, bob)
            }
            for each in (bank, ann):
                await stack.enter_async_context(each.registered(site))
            await until(lambda: site.server.coordinator._journal.objects.all(KnownFence, "orders"))
            await order(ann)
            await stack.enter_async_context(bob.registered(site))
            await until(lambda: any(e["event"] == "an instance has another fence" for e in logs))

            with pytest.raises(trypact.TrypactError, match="has the fence"):
                await order(bob)
            await order(ann)

    assert stored == ["ann", "ann"]


@pytest.mark.one_case
async def test_url_supplies_its_fence_when_it_is_served_after_its_registration(
    banks: Banks, tmp_path: Path
) -> None:
    (healthy, stray), port = banks, free_port()
    async with deployed(tmp_path) as site:
        add = healthy.participant.add_command(f"http://127.0.0.1:{port}/").removeprefix("trypact ")
        await site.command(f"{add} --secret-file {site.secret_file(SECRET)}")
        async with served(healthy.participant, port=port):
            await learned(site)
        async with served(stray.participant, port=port):

            async def names_the_supplier() -> bool:
                ping = await site.command("participant ping bank -o json", code=1)
                return f"not {healthy.fence.identity()}, as supplied by" in ping.out

            await until(names_the_supplier)
