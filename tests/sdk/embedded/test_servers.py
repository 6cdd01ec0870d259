"""The shop with an embedded coordinator under real web servers, judged by its rows and money."""

import asyncio
import os
import re
import signal
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import aiohttp
import pytest
from trypact_coordinator.server.shared_address import has_journal

from tests.sdk.embedded.deployment import (
    APPLICATIONS,
    DJANGO,
    FASTAPI,
    FLASK,
    START_S_MAX,
    UVICORN,
    Deployment,
)
from tests.sdk.embedded.shop import Books
from tests.support import cli
from tests.support.marks import soak_except
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import free_address, free_port
from tests.support.waiting import until

pytestmark = [pytest.mark.processes, pytest.mark.timeout(600)]

SERVERS = {
    "fastapi": FASTAPI,
    "flask": FLASK,
    "django": DJANGO,
    "flask-threads-preload": f"{FLASK} --threads 4 --preload",
    "django-asgi": f"{UVICORN} trypact.django:get_asgi_application",
    "flask-run": f"flask --app {APPLICATIONS}:flask_app run --port {{port}}",
    "runserver": "django runserver --noreload {port}",
}
RECYCLING = "--preload --max-requests 25 --max-requests-jitter 15"


@pytest.fixture
def deploy(tmp_path: Path) -> Iterator[Callable[..., Deployment]]:
    """Return a function that takes the URLs of the databases; each is on SQLite by default."""
    with ExitStack() as stack:

        def create(journal: str = "", database: str = "", provider: str = "") -> Deployment:
            files = f"sqlite:///{tmp_path}"
            books = Books(database or f"{files}/shop.db", provider or f"{files}/provider.db")
            stack.callback(books.close)
            shop = Deployment(books, journal or f"{files}/journal.db", tmp_path)
            stack.callback(lambda: list(map(shop.kill, shop.processes)))
            return shop

        yield create


@pytest.fixture
def on_postgres(
    postgres_server: PostgresServer, deploy: Callable[..., Deployment]
) -> Iterator[Deployment]:
    urls = [postgres_server.create_database() for _ in range(3)]
    shop = deploy(*urls)
    yield shop
    for process in shop.processes:
        shop.kill(process)
    for url in urls:
        postgres_server.drop_database(url)


def workers_of(server_output: str) -> list[int]:
    found = re.findall(
        r"(?:Booting worker with pid: |Started server process \[)(\d+)", server_output
    )
    return list(map(int, found))


@pytest.mark.parametrize("name", soak_except(SERVERS, "django"))
async def test_one_process_on_sqlite_runs_payments_timers_and_events(deploy, name: str) -> None:
    shop = deploy()
    await shop.start(SERVERS[name])

    # On a busy machine, the deadline may pass before the payment page is open.
    assert await shop.click("expire", "expire-1") in ("unpaid", "cancelled")
    await shop.buy()
    await shop.pay(await shop.open_page())

    await shop.audit()
    assert "does not serve" not in shop.output


@pytest.mark.soak
async def test_console_finds_the_workers_without_further_setup(deploy) -> None:
    shop, address = deploy(), free_address()
    await shop.start(FASTAPI)
    xid = await shop.open_page()

    console = shop.run(f"trypact_coordinator.cli console --listen {address}")
    await asyncio.to_thread(console.wait_for, address)

    async with aiohttp.ClientSession() as http, http.get(f"http://{address}/transactions") as page:
        assert xid in await page.text()


@pytest.mark.soak
@pytest.mark.parametrize("server", ["postgres", "mariadb"])
async def test_django_relays_its_outbox_from_a_database_server(
    deploy, request: pytest.FixtureRequest, server: str
) -> None:
    shop = deploy(database=request.getfixturevalue(f"{server}_url"))
    await shop.start(DJANGO)

    await shop.buy()

    await shop.audit()


@pytest.mark.soak
async def test_management_commands_start_no_coordinator_and_use_that_of_the_workers(
    deploy, tmp_path: Path
) -> None:
    shop = deploy()
    assert await asyncio.to_thread(shop.run("django check").wait) == 0
    participants = shop.run("django serve_participant")
    await asyncio.to_thread(participants.wait_for, "payments is served at")
    assert not (tmp_path / "journal.db").exists()
    await shop.start(DJANGO)

    task = "from trypact.django import client; from tests.sdk.embedded.shop import serve"
    command = shop.run(f"django shell -c \"{task}; print(serve(client, 'buy', 'task'))\"")

    await asyncio.to_thread(command.wait_for, "^paid")
    await shop.audit()


@pytest.mark.soak
@pytest.mark.parametrize("workers", [1, 3])
async def test_shop_on_sqlite_survives_kills_and_a_reload_by_sighup(deploy, workers: int) -> None:
    shop = deploy()
    command = f"{FLASK} --preload --workers {workers}"
    server = await shop.start(command)
    unpaid = await shop.open_page()

    async with shop.load():
        await shop.serve_orders(20)
        server.signal(signal.SIGHUP)
        await until(
            lambda: server.output.count("Worker exiting") == workers, seconds_max=START_S_MAX
        )
        await shop.serve_orders(20)
        assert set(shop.statuses) == {200}
        shop.kill(server)
        await shop.start(command)
        await shop.serve_orders(20)

    await shop.pay(unpaid)
    await shop.audit()


@pytest.mark.soak
async def test_child_of_a_killed_worker_keeps_neither_the_journal_nor_the_address(deploy) -> None:
    shop = deploy()
    server = await shop.start(f"{FLASK} --preload")
    unpaid = await shop.open_page()
    child = int(await shop.click("fork", "none"))

    os.kill(workers_of(server.output)[0], signal.SIGKILL)

    await shop.pay(unpaid)
    await shop.audit()
    # The check is repeated, because a listener in the child would get every second connection.
    for _ in range(12):
        assert await has_journal(shop.address, shop.journal)
    assert (await cli.run("token", "list", server=shop.address)).code == 0
    os.kill(child, 0)


@pytest.mark.soak
@pytest.mark.parametrize("command", [FLASK, DJANGO], ids=["flask", "django"])
async def test_preloaded_worker_imports_no_part_of_the_coordinator(
    on_postgres: Deployment, command: str
) -> None:
    server = await on_postgres.start(f"{command} --preload", PYTHONPROFILEIMPORTTIME="1")

    in_master, _, in_worker = server.output.partition("Booting worker")
    late = set(re.findall(r"(?m)^import time:.*\| +(\S+)$", in_worker))
    assert "trypact_coordinator.bootstrap" in in_master
    assert len([each for each in late if each.startswith("trypact")]) <= 5, late
    assert not late & {"uvloop", "structlog", "msgspec", "psycopg", "grpc"}


@pytest.mark.soak
async def test_uvicorn_reloads_under_load(deploy, tmp_path: Path) -> None:
    shop = deploy()
    (code := tmp_path / "code").mkdir()
    (code / "edited.py").touch()
    server = await shop.start(f"{FASTAPI} --reload --reload-dir {code}")

    async with shop.load():
        for reloads in (1, 2):
            await shop.serve_orders(20)
            (code / "edited.py").write_text(f"# {reloads}")
            await until(lambda n=reloads: server.output.count("startup complete") > n)

    await shop.audit()


@pytest.mark.soak
@pytest.mark.parametrize("command", [FASTAPI, f"{DJANGO} --preload"], ids=["fastapi", "django"])
async def test_four_workers_on_postgres_survive_kills(
    on_postgres: Deployment, command: str
) -> None:
    shop = on_postgres
    server = await shop.start(f"{command} --workers 4")

    async def has_four_coordinators() -> bool:
        return await shop.coordinators() == 4

    await until(has_four_coordinators, seconds_max=START_S_MAX, period_s=0.5)
    unpaid = [await shop.open_page() for _ in range(8)]

    async with shop.load():
        for worker in workers_of(server.output)[:2]:
            await shop.serve_orders(30)
            os.kill(worker, signal.SIGKILL)
        await shop.serve_orders(30)
        await shop.click("expire", "expire-1")
        shop.kill(server)
        await shop.start(f"{command} --workers 4")
        await shop.serve_orders(30)

    for xid in unpaid:
        await shop.pay(xid)
    await shop.audit()


@pytest.mark.soak
async def test_recycled_workers_fail_no_request(on_postgres: Deployment) -> None:
    shop = on_postgres
    server = await shop.start(f"{FLASK} --workers 4 {RECYCLING}")

    async with shop.load():
        await until(lambda: len(workers_of(server.output)) >= 16, seconds_max=3 * START_S_MAX)

    await shop.audit()
    assert set(shop.statuses) == {200}


@pytest.mark.soak
async def test_eight_recycled_workers_keep_a_providers_rate_and_pause(
    on_postgres: Deployment,
) -> None:
    shop, rate = on_postgres, 4
    server = await shop.start(f"{FLASK} --workers 8 {RECYCLING}", RATE=str(rate))

    async def recycle_workers() -> None:
        goal = len(workers_of(server.output)) + 8
        while len(workers_of(server.output)) < goal:
            await shop.click("webhook", "none")

    async def limit(*arguments: str) -> None:
        async def is_set() -> bool:
            command = ("participant", "limit", "payments", *arguments)
            return (await cli.run(*command, server=shop.address)).code == 0

        await until(is_set, period_s=0.1)

    async with shop.load(with_pages=False):
        await recycle_workers()
        await shop.serve_orders(40)
    times = shop.books.request_times()
    unpaid = await shop.open_page()
    await limit("0", "--reason", "maintenance")
    await recycle_workers()
    before = shop.books.request_times()
    await shop.pay(unpaid)
    await recycle_workers()

    assert shop.books.request_times() == before
    # A delay on the way can bring the first request closer to the others.
    assert len(times) <= rate * (times[-1] - times[0] + 2)
    await limit("--reset")
    await shop.audit()


@pytest.mark.soak
@pytest.mark.postgres
async def test_worker_that_starts_during_an_outage_does_not_stop_gunicorn(deploy) -> None:
    journals = PostgresServer()
    with ExitStack() as stack:
        stack.callback(journals.remove)
        shop = deploy(journals.create_database())
        server = await shop.start(f"{FLASK} --preload --workers 2")
        unpaid = await shop.open_page()

        journals.stop()
        os.kill(workers_of(server.output)[0], signal.SIGTERM)
        await until(lambda: "cannot start; will retry" in server.output, seconds_max=START_S_MAX)
        journals.start()

        await shop.pay(unpaid)
        await shop.buy()
        await shop.audit()


@pytest.mark.soak
async def test_rolling_deploy_keeps_each_branch_in_one_release(on_postgres: Deployment) -> None:
    shop = on_postgres
    command = f"{FLASK} --preload --threads 4 --workers 4"
    old = await shop.start(command)

    async with shop.load(with_pages=False):
        for release in "23":
            await shop.serve_orders(40)
            new = await shop.start(command, RELEASE=release)
            await shop.serve_orders(40)
            await shop.stop(old)
            old = new
        await shop.serve_orders(40)

    await shop.audit()
    assert set(shop.statuses) == {200}


@pytest.mark.soak
@pytest.mark.parametrize("workers", [1, 2])
async def test_move_to_a_server_fails_no_request(on_postgres: Deployment, workers: int) -> None:
    shop = on_postgres
    # The workers of the server also use the next two ports.
    ports = [free_port() for _ in range(3)]
    while ports[2] != ports[0] + 2:
        ports = [*ports[1:], free_port()]
    shop.address = f"127.0.0.1:{ports[0]}"
    command = f"{FLASK} --preload --threads 4 --workers 4"
    old = await shop.start(command)
    unpaid = [await shop.open_page() for _ in range(8)]

    async with shop.load():
        await shop.serve_orders(30)
        options = f"--listen {shop.address} --journal {shop.journal} --workers {workers}"
        server = shop.run(f"trypact_coordinator.cli serve {options}")
        await asyncio.to_thread(server.wait_for, f"listening on {shop.address}")
        await shop.start(command, JOURNAL_URL="")
        await shop.serve_orders(30)
        await shop.stop(old)
        await shop.serve_orders(60)

    for xid in unpaid:
        await shop.pay(xid)
    await shop.audit()
    assert set(shop.statuses) == {200}
    assert await shop.coordinators() == workers


@pytest.mark.soak
async def test_move_from_sqlite_to_a_server_keeps_unpaid_orders(deploy) -> None:
    shop = deploy()
    old = await shop.start(FLASK)
    unpaid = await shop.open_page()

    await shop.stop(old)
    options = f"--listen {shop.address} --journal {shop.journal}"
    server = shop.run(f"trypact_coordinator.cli serve {options}")
    await asyncio.to_thread(server.wait_for, f"listening on {shop.address}")
    await shop.start(FLASK, JOURNAL_URL="")

    await shop.pay(unpaid)
    await shop.buy()
    await shop.audit()
