"""Participants behind a gateway: secret headers, and a ping that reaches the fence."""

import contextlib
import json
import threading
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa
import trypact
from structlog.testing import capture_logs
from trypact._shared.protocol import limits
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.runtime.api import registration

from tests.support.cli import run
from tests.support.http_participant import (
    USE,
    Deployment,
    Service,
    deployed,
    secret_of,
    served,
    serving,
)
from tests.support.servers.nginx import nginx
from tests.support.waiting import SECONDS_MAX, last_for

pytestmark = pytest.mark.long

ADD = "participant add limits --action use:tcc --url"
HEADER = "--header X-Api-Key:hunter2"


@pytest.fixture(autouse=True)
def patient_ping(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registration.Registration.ping, "__defaults__", (int(SECONDS_MAX * 1000),))


def fence_on(engine: sa.Engine) -> SqlAlchemyFence:
    fence = SqlAlchemyFence(engine)
    fence.create_tables()
    return fence


def participant_with(fence: Any, **options: Any) -> trypact.Participant:
    participant = trypact.Participant("limits", fence=fence, **options)

    @participant.message("tell")
    def tell(call: trypact.Call[int], connection: sa.Connection) -> None:
        pass

    return participant


@contextlib.asynccontextmanager
async def behind_gateway(engine: sa.Engine, status: int) -> AsyncIterator[str]:
    async with served(participant_with(fence_on(engine))) as url:
        check = f'if ($http_x_api_key != "hunter2") {{ return {status} $http_x_api_key; }}'
        with nginx(f"location / {{ {check} proxy_pass {url}; }}") as gateway:
            yield gateway


async def failed_ping(site: Deployment) -> str:
    [ping] = json.loads((await site.command("participant ping limits -o json", code=1)).out)
    return f"{ping['status']}; {ping['remedy']}"


async def key_of_call(site: Deployment, service: Service) -> str | None:
    xid = (await site.client.execute("pay", USE, timeout=SECONDS_MAX)).xid
    return next(call for call in service.calls if call.body["xid"] == xid).headers.get("x-api-key")


@pytest.mark.nginx
@pytest.mark.parametrize("status", [401, 403])
async def test_ping_passes_only_with_the_key_and_the_secret(status: int, tmp_path: Path) -> None:
    engine = sqlite_engine(tmp_path / "fence.db")
    async with behind_gateway(engine, status) as url, deployed(tmp_path) as site:
        with capture_logs() as logs:
            await site.add(url, "--header x-api-key:hunter1")
            rejected = await failed_ping(site)
            await site.first_failure("x")
            added = await site.add(url, HEADER)
            assert "SERVING" in (await site.command("participant ping limits")).out
        shown = [await site.json(line) for line in ("participant list", "audit list", "tx show x")]
        file = site.secret_file(secret_of("other"))
        await site.command(f"participant rotate-secret limits --overlap 1ms --secret-file {file}")
        await last_for(0.01)
        assert "the participant has rejected the signature" in await failed_ping(site)

    assert f"HTTP {status}: a gateway" in rejected
    assert "--header" in rejected
    assert "hunter" not in repr([logs, shown, added, rejected])


@pytest.mark.nginx
async def test_participant_is_reachable_while_its_database_hangs(tmp_path: Path) -> None:
    engine, resumed = sqlite_engine(tmp_path / "fence.db"), threading.Event()
    async with behind_gateway(engine, 403) as url, deployed(tmp_path) as site:
        await site.add(url, HEADER)
        coordinator = site.server.coordinator
        sa.event.listen(engine, "checkout", lambda *_: resumed.wait())
        try:
            [ping] = await coordinator.registration.ping("limits", 200)
            errors = await coordinator.readiness.reachability.ping(["limits"], 30_000)
        finally:
            resumed.set()

    assert ping.error
    assert errors == {"limits": ""}


@pytest.mark.parametrize("front", ["grpc", "http"])
async def test_ping_checks_the_fence_of_each_database(front: str, tmp_path: Path) -> None:
    fences = {name: fence_on(sqlite_engine(tmp_path / name)) for name in "ab"}
    participant = participant_with(fences, database=lambda call: "a")
    async with (
        deployed(tmp_path, heartbeat_timeout_ms="30s") as site,
        serving(site, participant, front),
    ):
        await site.command("participant ping limits")
        fences["b"] = fence_on(sqlite_engine(tmp_path / "empty"))
        assert "accept-fence limits/b" in await failed_ping(site)
        fences["b"] = SqlAlchemyFence(sqlite_engine(tmp_path / "without-table"))
        assert (await failed_ping(site)).startswith("database b: ")


async def test_headers_stay_only_at_their_url(
    deployment: Deployment, service: Service, tmp_path: Path
) -> None:
    (tmp_path / "headers").write_text("authorization: Basic a:b\r\n\nX-Api-Key: hunter1\n")
    for options, key in {
        f"--header @{tmp_path}/headers": "hunter1",
        HEADER: "hunter2",
        "--action tell:message": "hunter2",
    }.items():
        await deployment.add(service.url, options)
        assert await key_of_call(deployment, service) == key
    async with Service() as thief:
        assert "--header" in (await deployment.command(f"{ADD} {thief.url}", code=2)).err
        await deployment.add(thief.url, "--header=")
        assert await key_of_call(deployment, thief) is None


async def test_invalid_headers_are_rejected_without_being_shown(deployment: Deployment) -> None:
    add = f"{ADD} http://127.0.0.1:1/ --header".split()
    largest = "a:hunter2".ljust(limits.SECRET_HEADERS_BYTES_MAX, "2")
    reserved = ("Host", "content-length", "webhook-signature", "X_Original_URL", "a:1\nA")
    invalid = ("hunter2", ":hunter2", "a b:hunter2", "a:hunter2\rb", "a:hunter2é", largest + "2")

    for header in (*invalid, *(f"{name}: hunter2" for name in reserved)):
        result = await run(*add, header, server=deployment.server.address)
        assert (result.code, "headers" in result.err, "hunter" in result.err) == (2, True, False)

    assert (await run(*add, largest, server=deployment.server.address)).code == 0
    assert "hunter" not in repr(await deployment.json("audit list"))


async def test_headers_of_the_settings_file_are_durable(service: Service, tmp_path: Path) -> None:
    config, headers, journal = tmp_path / "toml", tmp_path / "key", f"sqlite:///{tmp_path}/journal"
    config.write_text(
        f'[participants.limits]\nurl = "{service.url}"\nactions = ["use:tcc"]\n'
        f'secret-variable = "LIMITS_SECRET"\nheaders-file = "{headers}"'
    )
    headers.write_text("x-api-key: hunter2")
    for file in (config, None):
        async with deployed(tmp_path, file, journal=journal) as site:
            assert await key_of_call(site, service) == "hunter2"

    headers.write_text("host: hunter2")
    with pytest.raises(BadSetting, match="reserved"):
        async with deployed(tmp_path, config):
            pass


@pytest.fixture(params=["postgres", "mariadb"])
def journal(request: pytest.FixtureRequest) -> str:
    return str(request.getfixturevalue(f"{request.param}_url"))
