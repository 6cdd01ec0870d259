"""Processes that register their own URL, with the requests of docs/reference/http.md."""

import asyncio
import base64
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import httpx
import pytest
import trypact
from trypact._participant.grpc.certificates import EphemeralCertificate
from trypact.v1 import registry_pb2
from trypact_coordinator.core.polls import is_in_backoff
from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.ports import Query

from tests.support.harness import assume_responses
from tests.support.http_participant import USE, Deployment, Service, deployed, response
from tests.support.servers.process import free_address, free_port
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.long

ACTIONS = [{"verb": "use", "kinds": ["tcc"]}]


@contextlib.asynccontextmanager
async def with_http(folder: Path, **flags: object) -> AsyncIterator[Deployment]:
    flags = {"heartbeat_timeout_ms": "1h", "http_listen": free_address(), **flags}
    async with deployed(folder, **flags) as started:
        yield started


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Deployment]:
    async with with_http(tmp_path) as started:
        yield started


async def send(
    site: Deployment, method: str, process_id: str, token: str = "", **body: object
) -> httpx.Response:
    url = f"{site.server.http_url}/v1/participants/limits/instances/{process_id}?revision=1"
    headers = {"authorization": f"Bearer {token}"} if token else {}
    async with httpx.AsyncClient() as http:
        return await http.request(method, url, json=body or None, headers=headers)


async def register(site: Deployment, service: Service, process_id: str, **body: object) -> Any:
    """Register a service, and give it the call key in the form of a signing secret."""
    response = await send(site, "PUT", process_id, url=service.url, actions=ACTIONS, **body)
    assert response.status_code == 200, response.text
    service.secret = "whsec_" + base64.b64encode(response.json()["call_key"].encode()).decode()
    return response.json()


async def states(site: Deployment) -> dict[str, str]:
    (participant,) = await site.json("participant list")
    return {each["instance"]: each["state"].lower() for each in participant["instances"]}


async def test_instances_share_the_calls_until_one_of_them_leaves(site: Deployment) -> None:
    async with Service() as first, Service() as second:
        registered = await register(site, first, "1-a")
        await register(site, second, "2-b")
        await asyncio.gather(*(site.client.execute("pay", USE) for _ in range(4)))
        assert (len(first.calls), len(second.calls)) == (4, 4)

        assert (await send(site, "DELETE", "1-a")).status_code == 200
        await asyncio.gather(*(site.client.execute("pay", USE) for _ in range(4)))

    assert (len(first.calls), len(second.calls)) == (4, 12)
    assert (registered["instance"], registered["warning"]) == (f"localhost:{first.port}", "")


async def test_repeated_request_is_a_heartbeat_and_its_absence_a_lapse(tmp_path: Path) -> None:
    async with with_http(tmp_path, heartbeat_timeout_ms="1s") as site, Service() as service:
        first = await register(site, service, "1-a")
        again = await register(site, service, "1-a", journal_position=first["journal_position"])

        async def has_lapsed() -> bool:
            return await states(site) == {first["instance"]: "lapsed"}

        await until(has_lapsed, period_s=0.1)
        with pytest.raises(trypact.errors.ParticipantUnavailable, match="heartbeat"):
            await site.client.execute("pay", USE)
        entries = await site.json("audit list")

    assert again["call_key"] == first["call_key"]
    assert repr(entries).count("register endpoint") == 1


async def test_first_heartbeat_retries_the_calls_that_came_before_the_call_key(
    tmp_path: Path,
) -> None:
    flags = {"backoff_base_ms": "1h", "backoff_cap_ms": "1h"}
    async with with_http(tmp_path, **flags) as site, Service() as service:
        service.script["t", "confirm"] = [response(503, {"error": "not_registered"})]
        await register(site, service, "1-a")
        executing = asyncio.create_task(site.client.execute("pay", USE, xid="t"))

        async def is_waiting() -> bool:
            if "confirm" not in service.operations("t"):
                return False
            transaction = await site.server.coordinator.initiators.get("t")
            return is_in_backoff(transaction, transaction.branches[0])

        await until(is_waiting)
        await register(site, service, "1-a")
        async with asyncio.timeout(SECONDS_MAX):
            await executing

    assert service.operations("t") == ["try", "confirm", "confirm"]


async def test_heartbeat_is_accepted_while_initiators_fill_the_limit(tmp_path: Path) -> None:
    async with (
        with_http(tmp_path, max_concurrent_rpcs=1) as site,
        Service() as service,
        httpx.AsyncClient(timeout=SECONDS_MAX) as http,
    ):
        await register(site, service, "1-a")
        service.script["t", "try"] = [response(429, {}, retry_after="3600")]
        url = f"{site.server.http_url}/v1/transactions/t"
        body = {"name": "pay", "branches": [{"action": "limits.use"}]}
        waiting = asyncio.create_task(http.put(url, json=body, headers={"prefer": "wait=300"}))
        await until(lambda: service.calls)

        assert (await http.get(url)).status_code == 503
        await register(site, service, "1-a")

        waiting.cancel()
        await asyncio.gather(waiting, return_exceptions=True)


async def test_workers_of_one_port_are_instances_that_leave_separately(site: Deployment) -> None:
    async with Service() as service:
        # The later process takes the name, because the earlier one may be its predecessor.
        answers = [await register(site, service, each) for each in ("1-a", "2-b", "1-a", "2-b")]
        await send(site, "DELETE", "2-b")
        await site.client.execute("pay", USE)

    assert {each["warning"] for each in answers} == {""}
    assert sorted((await states(site)).values()) == ["draining", "live"]


async def test_ping_omits_a_deregistered_instance_unless_it_is_the_last(site: Deployment) -> None:
    for process_id in ("1-a", "2-b"):
        url = f"http://127.0.0.1:{free_port()}/trypact"
        await send(site, "PUT", process_id, url=url, actions=ACTIONS)

    await send(site, "DELETE", "1-a")
    one_left = await site.command("participant ping limits", code=1)
    await send(site, "DELETE", "2-b")
    none_left = await site.command("participant ping limits", code=1)

    assert "1 of 1 instances" in one_left.err
    assert url in one_left.out
    assert "2 of 2 instances" in none_left.err


async def test_ping_omits_a_lapsed_instance_after_a_restart_on_a_new_port(tmp_path: Path) -> None:
    old_url, new_url = (f"http://127.0.0.1:{free_port()}/trypact" for _ in range(2))
    async with with_http(tmp_path, heartbeat_timeout_ms="1s") as site:
        await send(site, "PUT", "1-a", url=old_url, actions=ACTIONS)

        async def pings_only_the_new_instance() -> bool:
            await send(site, "PUT", "2-b", url=new_url, actions=ACTIONS)
            pings = await site.server.coordinator.registration.ping("limits")
            return [ping.instance.endpoint for ping in pings] == [new_url]

        await until(pings_only_the_new_instance, period_s=0.1)
        assert len(await states(site)) == 2


async def test_ping_shows_the_cause_and_no_round_trip_of_a_lapsed_instance(tmp_path: Path) -> None:
    url = f"http://127.0.0.1:{free_port()}/trypact"
    async with with_http(tmp_path, heartbeat_timeout_ms="1s") as site:
        await send(site, "PUT", "1-a", url=url, actions=ACTIONS)

        async def has_lapsed() -> bool:
            return list((await states(site)).values()) == ["lapsed"]

        await until(has_lapsed, period_s=0.1)
        ping = await site.command("participant ping limits", code=1)

    assert ping.out.splitlines()[1].split()[1:3] == [url, "-"]
    assert "\ncause: lapsed, deregistered or revoked\n" in ping.err


async def test_ping_and_explanation_name_a_remedy_for_http(site: Deployment) -> None:
    remedy = "give it a certificate, or correct the port in its URL"
    async with Service() as plain:
        await send(site, "PUT", "1-a", url=plain.url.replace("http:", "https:"), actions=ACTIONS)
        await assume_responses(site.server.coordinator)
        await site.client.execute("pay", USE, xid="t", wait_until="begun")

        async def explains_the_remedy() -> bool:
            return remedy in " ".join((await site.command("tx explain t")).out.split())

        assert remedy in (await site.command("participant ping limits", code=1)).error
        await until(explains_the_remedy, period_s=0.1)


@pytest.mark.soak
async def test_call_key_rotation_reaches_the_instance_and_fails_no_call(site: Deployment) -> None:
    async with Service() as service:
        old = await register(site, service, "1-a")
        await site.command("participant rotate-key limits")
        await site.client.execute("pay", USE)

        async def has_new_key() -> bool:
            return bool((await register(site, service, "1-a"))["call_key"] != old["call_key"])

        await until(has_new_key, period_s=0.1)
        await site.client.execute("pay", USE)


async def test_response_keeps_the_higher_position_of_the_same_journal(tmp_path: Path) -> None:
    async with with_http(tmp_path, journal=f"sqlite:///{tmp_path}/j.db") as site, Service() as one:
        current = (await register(site, one, "1-a"))["journal_position"]
        position = registry_pb2.JournalPosition.FromString(base64.b64decode(current))
        position.batch += 1_000
        higher = base64.b64encode(position.SerializeToString()).decode()

        answer = await register(site, one, "1-a", journal_position=higher)

    assert answer["journal_position"] == higher


async def test_registration_warns_of_a_url_that_nothing_serves(site: Deployment) -> None:
    url = f"http://127.0.0.1:{free_port()}/trypact"
    response = await send(site, "PUT", "1-a", url=url, actions=ACTIONS)
    assert "that the coordinator can reach its URL" in response.json()["warning"]


@pytest.mark.parametrize(
    ("body", "complaint"),
    [
        ({"url": "http://10.1.2.3/trypact"}, "has no TLS"),
        ({"url": "https://169.254.169.254/trypact"}, "is not permitted"),
        ({"url": "https://ada:hunter2@limits/trypact"}, "without a user, a password or a query"),
        ({"url": "https://limits?key=hunter2"}, "without a user, a password or a query"),
        ({"url": "127.0.0.1:7001"}, "must start with https://"),
        ({"actions": []}, "actions must have 1 to 256 items, got 0"),
        ({"actions": [{"verb": "use", "kinds": ["xa"]}]}, "actions[0].kinds[0]"),
        ({"journal_position": "%"}, "journal_position must be copied unchanged"),
    ],
)
async def test_registration_is_rejected_when_it_is_invalid(
    site: Deployment, body: dict[str, object], complaint: str
) -> None:
    body = {"url": "http://127.0.0.1:1/trypact", "actions": ACTIONS, **body}
    response = await send(site, "PUT", "1-a", "", **body)

    assert (response.status_code, complaint in response.text) == (400, True), response.text
    assert "hunter2" not in response.text + repr(await site.json("audit list"))


async def test_token_registers_only_its_participant_at_the_usual_path(tmp_path: Path) -> None:
    admin = "the-token-of-the-administrator-in-these-tests"
    (tmp_path / "admin").write_text(admin)
    async with with_http(tmp_path, admin_token_file=str(tmp_path / "admin")) as site:
        tokens = {}
        for name, scope in [("own", "limits"), ("twin", "limits"), ("other", "fees")]:
            create = f"token create {name} --scope participant:{scope}"
            tokens[name] = (await site.command(create, admin)).out.strip()

        async def status(method: str, name: str, path: str = "/trypact") -> int:
            body = {"url": f"http://127.0.0.1:1{path}", "actions": ACTIONS}
            body = body if method == "PUT" else {}
            return (await send(site, method, "1-a", tokens.get(name, ""), **body)).status_code

        assert await status("PUT", "no token") == 401
        assert await status("PUT", "other") == 403
        assert await status("PUT", "own", "/quitquitquit") == 403
        assert await status("PUT", "own") == 200
        assert await status("DELETE", "other") == 403
        await status("DELETE", "twin")
        (participant,) = await site.json("participant list", admin)

    assert [each["state"] for each in participant["instances"]] == ["LIVE"]


def self_signed(folder: Path) -> str:
    certificate = EphemeralCertificate("limits")
    (folder / "server.pem").write_text(certificate.pem)
    (folder / "server.key").write_bytes(certificate._key)
    return certificate.pem


async def test_coordinator_accepts_only_the_registered_certificate(site, tmp_path):
    registered = self_signed(tmp_path)
    async with Service(certificates=tmp_path) as service:
        await register(site, service, "1-a", certificate=registered)
        assert (await site.client.execute("pay", USE)).decision == "confirm"

        await service.stop()
        other = self_signed(tmp_path)
        service.load_certificates()
        await service.start()
        async with asyncio.TaskGroup() as tasks:
            paying = tasks.create_task(site.client.execute("pay", USE, xid="x", timeout=300))

            async def is_distrusted() -> bool:
                page = await site.server.coordinator.operators.find(Query(open=True), "", 1)
                failures = [tx.branches[0].failure for tx in page.transactions]
                return failures == [Failure.UNKNOWN_AUTHORITY]

            await until(is_distrusted)
            assert not service.operations("x")

            # The process has restarted on the same port.
            await register(site, service, "2-b", certificate=other)
        assert paying.result().decision == "confirm"


@pytest.mark.parametrize(
    ("scheme", "suffix", "problem"),
    [("http", "", "url must start with https://"), ("https", "key", "one certificate in PEM")],
)
async def test_registration_rejects_an_unusable_certificate(
    site, tmp_path, scheme, suffix, problem
):
    url, certificate = f"{scheme}://localhost:{free_port()}/", self_signed(tmp_path) + suffix

    rejected = await send(site, "PUT", "1-a", url=url, actions=ACTIONS, certificate=certificate)

    assert rejected.status_code == 400
    assert problem in rejected.json()["detail"]
