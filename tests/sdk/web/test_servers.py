"""The integrations under real web servers, judged by their responses, rows and logs."""

import asyncio
import json
import os
import shlex
import signal
import socket
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from secrets import token_hex
from typing import NamedTuple

import aiohttp
import psycopg
import pytest
from sqlalchemy import make_url
from trypact.fence import PsycopgFence
from trypact_coordinator.cli.certificates import write_certificates

from tests.support import cli
from tests.support.django_stock import database_settings
from tests.support.marks import soak_except
from tests.support.repository import ROOT
from tests.support.servers.postgres import PostgresServer
from tests.support.servers.process import (
    MINIMAL_ENVIRONMENT,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.waiting import until

pytestmark = pytest.mark.processes

SHOPS = "tests.sdk.web.shops"
FASTAPI = f"{SHOPS}.fastapi_shop:app"
FLASK = f"{SHOPS}.flask_shop:app"
DJANGO = "django.core.wsgi:get_wsgi_application()"
DJANGO_ASGI = "trypact.django:get_asgi_application"
WITHOUT_HOOKS = "gunicorn --bind 127.0.0.1:{port}"
GUNICORN = f"{WITHOUT_HOOKS} -c python:trypact.contrib.gunicorn"
UVICORN = "uvicorn --port {port}"
UVICORN_WORKER = "-k uvicorn.workers.UvicornWorker"
# These finish their running requests after SIGTERM.
PRODUCTION = {
    "fastapi-uvicorn": f"{UVICORN} {FASTAPI}",
    "fastapi-uvicorn-workers": f"{UVICORN} --workers 2 --timeout-worker-healthcheck 60 {FASTAPI}",
    "fastapi-gunicorn-preload": f"{WITHOUT_HOOKS} {UVICORN_WORKER} --preload {FASTAPI}",
    "flask-sync": f"{GUNICORN} {FLASK}",
    "flask-gthread-preload": f"{GUNICORN} --threads 4 --preload {FLASK}",
    "django-sync-preload": f"{GUNICORN} --preload {DJANGO}",
    "django-gthread": f"{GUNICORN} --threads 4 {DJANGO}",
    "django-uvicorn": f"{UVICORN} --factory {DJANGO_ASGI}",
    "django-uvicorn-worker": f"{GUNICORN} {UVICORN_WORKER} --preload {DJANGO_ASGI}()",
}
DEVELOPMENT = {
    "fastapi-reload": f"{UVICORN} --reload {FASTAPI}",
    "flask-run": f"flask --app {FLASK} run --port {{port}}",
    "flask-run-debug": f"flask --app {FLASK} run --debug --port {{port}}",
    "flask-app-run": f"{SHOPS}.flask_shop run {{port}}",
    "flask-start-serving": f"{SHOPS}.flask_shop started {{port}}",
    "runserver": "django runserver {port}",
    "runserver-noreload": "django runserver --noreload {port}",
}
SERVERS = PRODUCTION | DEVELOPMENT


class Site(NamedTuple):
    database_url: str
    coordinator: str
    certificates: Path


class Shop:
    """The processes of one order service."""

    def __init__(self, site: Site, folder: Path, stack: ExitStack) -> None:
        self.name = f"shop_{token_hex(8)}"
        self.port = free_port()
        self._site = site
        self._folder = folder
        self._stack = stack

    def run(self, command: str, **variables: str) -> ServerProcess:
        environment = {
            "NAME": self.name,
            "TRYPACT_SERVER": self._site.coordinator,
            "DATABASE_URL": self._site.database_url,
            "DATABASE": json.dumps(database_settings(make_url(self._site.database_url))),
            "DJANGO_SETTINGS_MODULE": f"{SHOPS}.django_settings",
            "PYTHONPATH": f"{MINIMAL_ENVIRONMENT['PYTHONPATH']}:{ROOT}",
            "HOME": str(self._folder),
            **variables,
        }
        arguments = shlex.split(command.format(port=self.port))
        process = ServerProcess([sys.executable, "-m", *arguments], environment, self._folder)
        self._stack.callback(_kill_with_workers, process)
        return process

    async def instances(self) -> list[dict[str, str]]:
        result = await cli.run("participant", "list", "-o", "json", server=self._site.coordinator)
        found = [each for each in json.loads(result.out) if each["name"] == self.name]
        return [instance for each in found for instance in each["instances"]]

    async def live(self) -> set[str]:
        return {each["endpoint"] for each in await self.instances() if each["state"] == "LIVE"}

    async def until_live(self, number: int) -> None:
        async def has_number() -> bool:
            return len(await self.live()) == number

        await until(has_number, period_s=0.2)

    async def post(self, path: str) -> tuple[int, str]:
        await until(self._is_listening, period_s=0.05)
        async with (
            aiohttp.ClientSession(headers={"Host": "shop.example"}) as http,
            http.post(f"http://127.0.0.1:{self.port}/{path}") as response,
        ):
            return response.status, await response.text()

    async def place_orders(self, number: int) -> None:
        xids = [token_hex(8) for _ in range(number)]
        answers = await asyncio.gather(*(self.post(f"hold/{xid}") for xid in xids))
        assert [status for status, _ in answers] == [200] * number, answers
        query = "SELECT operation, count(*) FROM effects WHERE xid = ANY(%s) GROUP BY 1"
        with psycopg.connect(self._site.database_url) as connection:
            counts = dict(connection.execute(query, [xids]).fetchall())
        assert counts == {"order": number, "try": number, "confirm": number}

    def _is_listening(self) -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0


def _kill_with_workers(process: ServerProcess) -> None:
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()


@pytest.fixture(scope="module")
def site(
    postgres_server: PostgresServer, processes: None, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Site]:
    url = postgres_server.create_database()
    PsycopgFence(lambda: psycopg.connect(url)).create_tables()
    with psycopg.connect(url) as connection:
        connection.execute("CREATE TABLE effects (xid text, operation text)")
    certificates = tmp_path_factory.mktemp("certificates")
    write_certificates(certificates, ["localhost"])
    trust = ["--participants-ca", str(certificates / "ca.pem")]
    process, address = start_coordinator("memory:", arguments=trust)
    yield Site(url, address, certificates)
    process.kill()
    postgres_server.drop_database(url)


@pytest.fixture
async def shop(site: Site, tmp_path: Path) -> AsyncIterator[Shop]:
    with ExitStack() as stack:
        yield Shop(site, tmp_path, stack)


@pytest.mark.parametrize(
    "name", soak_except(PRODUCTION, "fastapi-uvicorn", "django-sync-preload", "django-uvicorn")
)
async def test_worker_serves_its_own_branches_from_its_first_request_to_its_last(
    site: Site, shop: Shop, name: str
) -> None:
    server = shop.run(PRODUCTION[name])
    await shop.place_orders(12)
    await shop.until_live(2 if "--workers" in PRODUCTION[name] else 1)

    status, body = await shop.post("misspelt/1")
    assert (status, "misspelt" in body) == (503, False)
    server.wait_for("answering 503 because of UnknownAction.*misspelt")
    status, body = await shop.post("hold/a%20key")
    assert (status, "no spaces" in body) == (400, True)
    server.wait_for("answering 400 .*xid")

    with psycopg.connect(site.database_url) as gate:
        gate.execute("SELECT pg_advisory_xact_lock(85)")
        last_order = asyncio.create_task(shop.place_orders(1))
        waiters = "SELECT 1 FROM pg_locks WHERE objid = 85 AND NOT granted"
        await until(lambda: gate.execute(waiters).rowcount)
        server.signal(signal.SIGTERM)
        server.wait_for("Handling signal: term|Waiting for connections to close")
    await last_order
    server.wait()

    assert await shop.live() == set()
    assert server.output.count("Traceback") == 1
    assert "does not serve" not in server.output


@pytest.mark.one_case
@pytest.mark.parametrize("name", soak_except(DEVELOPMENT, "flask-run", "runserver-noreload"))
async def test_development_server_registers_one_instance_without_a_request(
    shop: Shop, name: str
) -> None:
    server = shop.run(DEVELOPMENT[name])
    await shop.until_live(1)
    await shop.place_orders(4)
    assert len(await shop.instances()) == 1

    os.killpg(server.pid, signal.SIGINT)
    server.wait()

    # These reloaders kill their child 0.25 s after Ctrl-C, which may precede its deregistration.
    if name not in ("flask-run-debug", "flask-app-run", "runserver"):
        assert await shop.live() == set()
    assert "Traceback" not in server.output
    assert "does not serve" not in server.output


@pytest.mark.soak
@pytest.mark.parametrize("app", [f"--preload {FLASK}", DJANGO])
async def test_reload_loses_no_order_with_tls_and_a_range_of_ports(
    site: Site, shop: Shop, app: str
) -> None:
    ports = [free_port() for _ in range(4)]
    while ports != sorted(ports):
        ports = [*ports[1:], free_port()]
    server = shop.run(
        f"{GUNICORN} --workers 2 {app}",
        TRYPACT_PARTICIPANT_LISTEN=f"127.0.0.1:{ports[0]}-{ports[-1]}",
        TRYPACT_PARTICIPANT_ADVERTISE="localhost",
        TRYPACT_PARTICIPANT_CERT=str(site.certificates / "server.pem"),
        TRYPACT_PARTICIPANT_KEY=str(site.certificates / "server.key"),
    )
    await shop.until_live(2)
    assert await shop.live() < {f"tls:localhost:{port}" for port in ports}

    async def is_reloaded_after_orders() -> bool:
        await shop.place_orders(4)
        return server.output.count("Worker exiting") == 2

    running = asyncio.create_task(shop.place_orders(8))
    await shop.place_orders(1)
    server.signal(signal.SIGHUP)
    await asyncio.gather(running, until(is_reloaded_after_orders))
    await shop.place_orders(4)

    await shop.until_live(2)
    assert server.output.count("Booting worker") == 4


@pytest.mark.soak
async def test_child_of_a_worker_neither_starts_nor_stops_the_participant(shop: Shop) -> None:
    shop.run(PRODUCTION["flask-sync"])

    assert await shop.post("fork") == (200, "0")

    await shop.place_orders(1)
    assert [each["state"] for each in await shop.instances()] == ["LIVE"]


@pytest.mark.soak
async def test_django_command_serves_instead_of_the_web_workers(shop: Shop) -> None:
    setting = json.dumps({"SERVE": False})
    server = shop.run(f"{GUNICORN} {DJANGO}", SETTING=setting)
    command = shop.run("django serve_participant", SETTING=setting)
    endpoint = command.wait_for(r"is served at (\S+)")[1]
    await shop.until_live(1)

    await shop.place_orders(4)

    assert await shop.live() == {endpoint}
    assert (command.stop(), await shop.live()) == (0, set())
    assert "does not serve" not in server.output


COMMANDS = {
    "django-test-client": 'django shell -v 0 -c "import django.test, django.core.wsgi as wsgi; '
    "wsgi.get_wsgi_application(); django.test.Client(HTTP_HOST='shop.example').get('/')\"",
    "migrate": "django migrate -v 0 --fake",
    "flask-test-client": f"flask --app {FLASK} request",
    "fastapi-import": f"{SHOPS}.fastapi_shop",
}


@pytest.mark.parametrize("name", soak_except(COMMANDS, "django-test-client"))
async def test_command_starts_no_server(shop: Shop, name: str) -> None:
    # A server could not start with this certificate.
    command = shop.run(COMMANDS[name], TRYPACT_PARTICIPANT_CERT="missing")

    assert (command.wait(), command.output) == (0, "")


@pytest.mark.soak
@pytest.mark.parametrize(
    "name", ["fastapi-uvicorn", "flask-sync", "django-uvicorn", "flask-run-debug", "runserver"]
)
async def test_server_exits_when_its_ports_are_taken(shop: Shop, name: str) -> None:
    port = free_port()
    with socket.create_server(("127.0.0.1", port)):
        server = shop.run(SERVERS[name], TRYPACT_PARTICIPANT_LISTEN=f"127.0.0.1:{port}-{port}")
        assert server.wait() != 0

    assert "twice as many during a reload" in server.output


@pytest.mark.soak
@pytest.mark.parametrize(
    ("command", "setting", "message"),
    [
        (f"{WITHOUT_HOOKS} --preload {FLASK}", {}, "does not serve .*-c python:trypact.contrib"),
        (f"{WITHOUT_HOOKS} {DJANGO}", {}, "does not serve .*-c python:trypact.contrib"),
        (f"{UVICORN} --factory django.core.asgi:get_asgi_application", {}, "not serve .*asgi.py"),
        (f"{GUNICORN} -k gevent {FLASK}", {}, "participants need threads"),
        ("django check", {"SERVER": ""}, "unknown key 'SERVER'; the valid keys are PARTICIPANTS"),
    ],
    ids=["flask-hooks", "django-hooks", "lifespan", "gevent", "setting"],
)
async def test_start_names_the_remedy_for_a_wrong_set_up(
    shop: Shop, command: str, setting: dict[str, str], message: str
) -> None:
    shop.run(command, SETTING=json.dumps(setting)).wait_for(message)

    assert await shop.instances() == []


@pytest.mark.soak
@pytest.mark.parametrize("command", [GUNICORN, WITHOUT_HOOKS], ids=["option", "file"])
async def test_gunicorn_hook_warns_only_when_the_option_hides_a_configuration_file(
    shop: Shop, tmp_path: Path, command: str
) -> None:
    hooks = "from trypact.contrib.gunicorn import post_worker_init, worker_exit"
    (tmp_path / "gunicorn.conf.py").write_text(hooks)
    server = shop.run(f"{command} {FLASK}")

    await shop.place_orders(1)
    server.stop()

    assert ("ignores gunicorn.conf.py" in server.output) == (command == GUNICORN)


@pytest.mark.soak
async def test_first_request_names_the_remedy_under_another_server(shop: Shop) -> None:
    server = shop.run(f"{SHOPS}.flask_shop forgotten {{port}}")

    await shop.post("")

    server.wait_for("does not serve .*start_serving")


@pytest.mark.soak
async def test_worker_starts_before_its_coordinator(shop: Shop) -> None:
    address = free_address()
    server = shop.run(PRODUCTION["flask-sync"], TRYPACT_SERVER=address)

    assert (await shop.post("hold/1"))[0] == 503

    server.wait_for("continues in the background")
    server.wait_for(f"answering 503 .*{address}")
