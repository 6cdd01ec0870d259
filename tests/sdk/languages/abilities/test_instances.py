"""Instances in Go, Java and TypeScript register their URLs, while a coordinator requires tokens.

With the variable INSTANCE_URL, a service of participants.py serves `library` at `/trypact`, has no
signing secret, and registers that URL with the token in TRYPACT_TOKEN_FILE. It registers the call
timeouts of its actions, and subscribes `library.work` to the topic `order.paid`. After SIGTERM it
deregisters, finishes its calls, and exits.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.sdk.languages.abilities.participants import EFFECTS, command_of, new_xid
from tests.sdk.languages.values import Fronts
from tests.support import cli
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    Service,
    connect,
    execute,
    install_fence,
)
from tests.support.servers.process import free_address, free_port, start_coordinator
from tests.support.waiting import SECONDS_MAX, until

pytestmark = [pytest.mark.timeout(TOOL_SECONDS_MAX), pytest.mark.processes]

ADMIN_TOKEN = "the-token-of-the-administrator-in-these-tests"
COLUMNS = [
    pytest.param("Go", marks=pytest.mark.go),
    pytest.param("Java", marks=[pytest.mark.maven, pytest.mark.soak]),
    pytest.param("TypeScript", marks=pytest.mark.node),
]
BUYERS = 4


class Site:
    """A coordinator with its default heartbeats, and the instances of one language."""

    def __init__(self, column: str, database_url: str, folder: Path, stack: ExitStack) -> None:
        self._column = column
        self._database_url = database_url
        self._stack = stack
        self.token_file = folder / "library.token"
        install_fence(database_url)
        execute(database_url, EFFECTS)
        (folder / "admin").write_text(ADMIN_TOKEN)
        http = free_address()
        coordinator, address = start_coordinator(
            "memory:", arguments=("--http-listen", http, f"--admin-token-file={folder}/admin")
        )
        stack.callback(coordinator.kill)
        self.fronts = Fronts(address, f"http://{http}")

    async def command(self, line: str) -> str:
        result = await cli.run(*line.split(), server=self.fronts.grpc, token=ADMIN_TOKEN)
        assert result.code == 0, result.err
        return result.out

    async def start(self, port: int = 0, release: int = 1) -> Service:
        """Start an instance, and return it when it is live."""
        port = port or free_port()
        variables = (
            f"INSTANCE_URL=http://127.0.0.1:{port}/trypact",
            f"TRYPACT_TOKEN_FILE={self.token_file}",
        )
        command = command_of(self._column, "postgres", self._database_url, self.fronts)
        service = await asyncio.to_thread(
            Service,
            ["env", *variables, *command, str(release)],
            self._database_url,
            secret="",
            port=port,
        )
        self._stack.callback(service.kill)
        await self.until_state(service, "live")
        return service

    async def participant(self) -> Any:
        found = json.loads(await self.command("participant list -o json"))
        return found[0] if found else {"instances": []}

    async def until_state(self, service: Service, state: str) -> None:
        async def has_state() -> bool:
            instances = (await self.participant())["instances"]
            own = [each for each in instances if each["endpoint"] == f"{service.url}/trypact"]
            return [each["state"] for each in own] == [state.upper()]

        await until(has_state, period_s=0.1)

    def effects(self) -> list[tuple[str, str]]:
        with connect(self._database_url) as run:
            return sorted(run("SELECT xid, operation FROM effects"))


@pytest.fixture(params=COLUMNS)
def site(request: pytest.FixtureRequest, postgres_url: str, tmp_path: Path) -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(request.param, postgres_url, tmp_path, stack)


@pytest.fixture
async def http(site: Site) -> AsyncIterator[httpx.AsyncClient]:
    headers = {"authorization": f"Bearer {ADMIN_TOKEN}"}
    base_url = f"{site.fronts.http}/v1/transactions/"
    async with httpx.AsyncClient(base_url=base_url, headers=headers, timeout=SECONDS_MAX) as client:
        yield client


class Orders:
    """Buyers who place one order after another, and record the status of each."""

    def __init__(self, http: httpx.AsyncClient) -> None:
        self.statuses: dict[str, int] = {}
        self._http = http
        self._is_open = True
        self._buyers = [asyncio.create_task(self._buy()) for _ in range(BUYERS)]

    async def _buy(self) -> None:
        body = {"name": "order", "branches": [{"action": "library.work", "payload": {"cents": 5}}]}
        while self._is_open:
            xid = new_xid()
            self.statuses[xid] = (await self._http.put(xid, json=body)).status_code

    async def wait_for_more(self) -> None:
        enough = len(self.statuses) + 5 * BUYERS
        await until(lambda: len(self.statuses) >= enough)

    async def end(self) -> None:
        self._is_open = False
        await asyncio.gather(*self._buyers)


@pytest.mark.one_case
async def test_instances_register_and_no_kill_or_restart_cancels_an_order(
    site: Site, http: httpx.AsyncClient
) -> None:
    scopes = "--scope participant:library --scope subscriber:order.paid"
    site.token_file.write_text(await site.command(f"token create library {scopes}"))
    first = await site.start()
    second = await site.start()
    actions = {each["verb"]: each for each in (await site.participant())["actions"]}
    assert actions["work"]["topics"] == ["order.paid"]
    assert actions["hurried"]["call_timeout_ms"] == 300

    orders = Orders(http)
    await orders.wait_for_more()
    first.kill()
    await orders.wait_for_more()
    # The coordinator has not noticed the crash yet, and the new process lacks the call key.
    first = await site.start(first.port)
    await orders.wait_for_more()
    await asyncio.to_thread(second.process.stop)
    await site.until_state(second, "draining")
    # Only the restarted instance is left, so these orders show that it has its key.
    await orders.wait_for_more()
    await orders.end()

    assert set(orders.statuses.values()) == {200}
    assert site.effects() == sorted((x, op) for x in orders.statuses for op in ("try", "confirm"))
    unsigned = await http.post(f"{first.url}/trypact", json={"xid": "forged"})
    assert unsigned.status_code == 401


@pytest.mark.soak  # starts two further processes in each language
async def test_order_waits_for_the_successor_when_the_last_instance_has_stopped(
    site: Site, http: httpx.AsyncClient
) -> None:
    create = "token create library --scope participant:library --scope subscriber:order.paid"
    site.token_file.write_text(await site.command(create))
    service = await site.start()
    branches = [{"action": "library.work", "payload": {"cents": 5}}]
    body = {"name": "order", "branches": branches, "timeout_ms": 120_000}
    # The process deregisters only if it has received the response to its registration.
    assert (await http.put(new_xid(), json=body)).status_code == 200
    await asyncio.to_thread(service.process.stop)
    await site.until_state(service, "draining")

    xid = new_xid()
    assert (await http.put(xid, json=body, params={"until": "begun"})).is_success
    await site.start(service.port)

    await until(lambda: (xid, "confirm") in site.effects(), period_s=0.1)


@pytest.mark.soak  # The decision must come in the second for which a deregistration waits.
async def test_stopping_instance_confirms_and_cancels_its_own_branches(
    site: Site, http: httpx.AsyncClient
) -> None:
    create = "token create library --scope participant:library --scope subscriber:order.paid"
    site.token_file.write_text(await site.command(create))
    old = await site.start()
    ends = {
        "confirm": ("tcc", "commit"),
        "cancel": ("tcc", "rollback"),
        "undo": ("saga", "rollback"),
    }
    for xid, (kind, _) in ends.items():
        branch = {"action": "library.added", "kind": kind, "payload": {"cents": 5}}
        begin = {"name": "order", "timeout_ms": 120_000}
        assert (await http.put(f"{xid}/branches/b", json={**branch, "begin": begin})).is_success
    # This release adds a fee of 1 to each effect.
    await site.start(release=2)

    stopping = asyncio.create_task(asyncio.to_thread(old.process.stop))
    await site.until_state(old, "draining")
    bodies = {"commit": {"branches": ["b"]}, "rollback": {}}
    await asyncio.gather(
        *(http.post(f"{xid}/{end}", json=bodies[end]) for xid, (_, end) in ends.items())
    )
    await stopping

    await until(lambda: len(site.effects()) == 2 * len(ends), period_s=0.1)
    with connect(old.database_url) as run:
        assert list(run("SELECT DISTINCT cents FROM effects")) == [(5,)]


@pytest.mark.soak  # waits for two heartbeats
async def test_instance_discards_the_key_of_a_revoked_token_and_registers_with_the_next(
    site: Site, http: httpx.AsyncClient
) -> None:
    create = "token create library --scope participant:library --scope subscriber:order.paid"
    site.token_file.write_text(await site.command(create))
    service = await site.start()
    signed = {"webhook-id": "1", "webhook-timestamp": "1", "webhook-signature": "v1,AAAA"}

    async def has_no_key() -> bool:
        response = await http.post(f"{service.url}/trypact", json={"xid": "x"}, headers=signed)
        return response.status_code == 503

    await site.command("token revoke library")
    await until(has_no_key, period_s=0.1)
    site.token_file.write_text(await site.command(create))
    await site.until_state(service, "live")

    body = {"name": "order", "branches": [{"action": "library.work", "payload": {"cents": 5}}]}
    assert (await http.put(new_xid(), json=body)).status_code == 200
