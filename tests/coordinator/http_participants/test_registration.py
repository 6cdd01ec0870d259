"""The registration of a URL: its secret, its owner, its durability and the settings file."""

import asyncio
import base64
import json
from pathlib import Path

import pytest
import trypact
from structlog.testing import capture_logs
from trypact.v1 import registry_pb2
from trypact_coordinator.core.errors import BadSetting

from tests.support.cli import run
from tests.support.harness import TCC, Harness
from tests.support.http_participant import (
    SECRET,
    USE,
    Deployment,
    Service,
    deployed,
    response,
    secret_of,
)
from tests.support.servers.process import start_coordinator
from tests.support.waiting import SECONDS_MAX, until

pytestmark = pytest.mark.long

ADD = "participant add limits --action use:tcc --url"
FILE = """
[participants.limits]
url = "{url}"
actions = ["use:tcc,saga", "tell:message"]
topics = ["tell:order.paid"]
call-timeouts = ["use:20s"]
{secret}
"""


def config(folder: Path, url: str, secret: str = 'secret-variable = "LIMITS_SECRET"') -> Path:
    (folder / "trypact.toml").write_text(FILE.format(url=url, secret=secret))
    return folder / "trypact.toml"


async def all_closed(deployment: Deployment) -> None:
    async with asyncio.timeout(60):
        while await deployment.json("tx list --open"):
            pass


async def signatures(deployment: Deployment, service: Service) -> int:
    outcome = await deployment.client.execute("pay", USE)
    call = next(each for each in service.calls if each.body["xid"] == outcome.xid)
    return len(call.headers["webhook-signature"].split())


async def test_secret_is_shown_once_and_survives_a_new_url(tmp_path: Path) -> None:
    async with deployed(tmp_path) as deployment:
        with capture_logs() as logs:
            secret = (await deployment.command(f"{ADD} http://127.0.0.1:1/")).out.strip()
        async with Service(secret) as service:
            again = await deployment.command(f"{ADD} {service.url}")
            assert await signatures(deployment, service) == 1

        shown = [await deployment.json(line) for line in ("participant list", "audit list")]
        wide = await deployment.command("participant list -o wide")

    assert (again.out, "secret is unchanged" in again.err) == ("", True)
    assert secret.removeprefix("whsec_") not in repr([logs, shown, wide.out])
    assert [(i["endpoint"], i["state"]) for i in shown[0][0]["instances"]] == [
        (service.url, "LIVE")
    ]
    assert [(row["command"], row["detail"]) for row in shown[1]] == [
        ("add participant", service.url),
        ("add participant", "http://127.0.0.1:1/"),
    ]


async def test_rotation_signs_with_both_secrets_until_the_overlap_ends(
    deployment: Deployment, service: Service
) -> None:
    second = (await deployment.command("participant rotate-secret limits")).out.strip()
    assert await signatures(deployment, service) == 2
    service.secret = second
    assert await signatures(deployment, service) == 2

    service.secret = secret_of("third")
    file = deployment.secret_file(service.secret)
    await deployment.command(
        f"participant rotate-secret limits --overlap 500ms --secret-file {file}"
    )

    async with asyncio.timeout(SECONDS_MAX):
        while await signatures(deployment, service) > 1:
            pass
    assert (
        "rotate-secret" in (await deployment.command("participant rotate-key limits", code=2)).err
    )


async def test_invalid_registration_is_rejected_without_showing_its_secrets(tmp_path: Path) -> None:
    (tmp_path / "weak").write_text("hunter2")
    errors = {
        "https://ann:hunter2@limits.example/": "without a user, a password or a query",
        "https://limits.example/?code=hunter2": "without a user, a password or a query",
        "ann:hunter2@limits.example:443": "must start with https://",
        "https://2852039166/": "must be https://HOST",
        "https://169.254.169.254/": "--participant-endpoints",
        "https://[::ffff:169.254.169.254]/": "--participant-endpoints",
        "http://limits:8080/": "--insecure",
        "http://10.0.0.1/": "--insecure",
        f"https://10.0.0.1/ --secret-file {tmp_path}/weak": "secret must be whsec_ followed by",
        "https://10.0.0.1/ --action pay": "is not VERB:KIND",
        "https://10.0.0.1/ --topic use:order.paid": "does not serve messages",
        "https://10.0.0.1/ --call-timeout pay:1s": "the verbs are use",
    }
    async with deployed(tmp_path) as deployment:
        for arguments, error in errors.items():
            message = (await deployment.command(f"{ADD} {arguments}", code=2)).err
            assert error in message
            assert "hunter2" not in message
        assert "hunter2" not in repr(await deployment.json("audit list"))
        assert await deployment.json("participant list") == []
    async with deployed(tmp_path, insecure=True) as trusting:
        await trusting.command(f"{ADD} http://192.0.2.1/")


async def test_signing_key_has_24_to_64_bytes(deployment: Deployment) -> None:
    for size, code in {23: 2, 24: 0, 64: 0, 65: 2}.items():
        file = deployment.secret_file(f"whsec_{base64.b64encode(bytes(size)).decode()}")
        await deployment.command(
            f"participant rotate-secret limits --secret-file {file}", code=code
        )


async def test_participant_is_removed_only_without_open_transactions(
    deployment: Deployment, service: Service
) -> None:
    service.script["x", "try"] = [response(429, b"", retry_after="3600")]
    await deployment.first_failure("x")
    assert "or scheduled" in (await deployment.command("participant remove limits", code=5)).err

    await deployment.command("tx cancel x --reason test")
    await until(lambda: service.operations("x")[-1] == "cancel")
    await until(lambda: not len(deployment.server.coordinator))
    await deployment.command("participant remove limits")

    with pytest.raises(trypact.TrypactError, match="no participant 'limits'"):
        await deployment.client.execute("pay", USE)


async def test_url_belongs_to_its_token_unless_an_administrator_has_registered_it(
    service: Service, tmp_path: Path
) -> None:
    async with deployed(tmp_path) as deployment:
        command = deployment.command
        assert "when tokens become required" in (await deployment.add(service.url)).err
        own, other = [
            (await command(f"token create {name} --scope participant:limits")).out.strip()
            for name in ("own", "other")
        ]
        admin = (await command("token create ada --scope admin")).out.strip()

        async def owners() -> list[str]:
            rows = await deployment.json("participant list", admin)
            instances = [each for row in rows for each in row["instances"]]
            return [each["registered_by"] for each in instances if each["state"] == "LIVE"]

        assert await owners() == []
        assert "ends with the token of 'own'" in (await deployment.add(service.url, token=own)).err
        for line in (f"{ADD} http://127.0.0.1:1/trypact", "participant rotate-secret limits"):
            assert "registered by 'own'" in (await command(line, other, code=3)).err

        # Its successor keeps the secret during an overlap. Without one, a thief may have it.
        rotated = await command("token rotate own", admin)
        assert "the URL of limits ends with the old token" in rotated.err
        second = rotated.out.strip()
        assert (await command(f"{ADD} {service.url}", second)).out == ""
        third = (await command("token rotate own --overlap 0s", admin)).out.strip()
        assert await owners() == []
        assert (await command(f"{ADD} {service.url}", third)).out.strip() not in ("", SECRET)
        await command("token revoke own", admin)
        assert await owners() == []

        once = (await command("token create once --scope admin", admin)).out.strip()
        await deployment.add(service.url, token=once)
        await command("token revoke once", admin)
        assert await owners() == ["once"]
        await command(f"{ADD} http://127.0.0.1:1/trypact", other, code=3)


async def test_methods_for_processes_neither_return_the_secret_nor_change_the_url(
    harness: Harness,
) -> None:
    registry, names = harness.registry, {"participant": "limits", "instance": "http"}
    _, token = await harness.coordinator.tokens.create("limits", ["participant:limits"], "test")
    metadata = (("authorization", f"Bearer {token}"),)
    actions = [registry_pb2.Action(verb="use", kinds=[TCC])]
    url = "http://127.0.0.1:1/trypact"
    request = registry_pb2.AddParticipantRequest(participant="limits", url=url, actions=actions)
    secret = (await registry.AddParticipant(request, metadata=metadata)).secret

    process = registry_pb2.RegisterRequest(**names, actions=actions, endpoint="127.0.0.1:1")
    responses = [
        await registry.Renew(registry_pb2.RenewRequest(**names), metadata=metadata),
        await registry.Register(process, metadata=metadata),
        await registry.Deregister(registry_pb2.DeregisterRequest(**names), metadata=metadata),
    ]
    process.endpoint = "http://127.0.0.1:2/trypact"
    responses.append(await registry.Register(process, metadata=metadata))

    assert secret not in repr(responses)
    endpoints = harness.coordinator.registry.live_endpoints("limits")
    assert [each.address for each in endpoints if secret in each.call_keys] == [url]


async def test_settings_file_registers_once_and_rotates_a_changed_secret(
    service: Service, tmp_path: Path
) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    for _ in range(2):
        async with deployed(tmp_path, config(tmp_path, service.url), journal=journal) as deployment:
            assert await signatures(deployment, service) == 1
            (listed,) = await deployment.json("participant list")
            assert [row["actor"] for row in await deployment.json("audit list")] == [
                "settings file"
            ]
    assert sorted(listed["actions"], key=lambda action: action["verb"]) == [
        {
            "verb": "tell",
            "kinds": ["MESSAGE"],
            "topics": ["order.paid"],
            "call_timeout_ms": 0,
            "rate_limit": None,
        },
        {
            "verb": "use",
            "kinds": ["TCC", "SAGA"],
            "topics": [],
            "call_timeout_ms": 20000,
            "rate_limit": None,
        },
    ]

    changed = f'secret-file = "{deployment.secret_file(secret_of("second"))}"'
    async with deployed(tmp_path, config(tmp_path, service.url, changed), journal=journal) as later:
        assert await signatures(later, service) == 2
        rejected = await later.command("participant rotate-secret limits", code=2)
        assert "settings file" in rejected.err


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("url", "secret", "error"),
    [
        ("https://10.0.0.1/", "", "set either secret-file or secret-variable"),
        ("https://10.0.0.1/", 'secret = "hunter2"', "unknown field `secret`"),
        ("https://10.0.0.1/", 'secret-file = "hunter2"', "cannot be read"),
        ("https://10.0.0.1/", 'secret-variable = "hunter2"', "not set"),
        (
            "https://a:hunter2@10.0.0.1/",
            'secret-variable = "LIMITS_SECRET"',
            "must be https://HOST",
        ),
    ],
)
async def test_coordinator_does_not_start_with_an_invalid_participant(
    tmp_path: Path, url: str, secret: str, error: str
) -> None:
    with pytest.raises(BadSetting, match=f"participants.limits .*{error}") as raised:
        async with deployed(tmp_path, config(tmp_path, url, secret)):
            pass
    assert "hunter2" not in str(raised.value)


@pytest.mark.postgres
async def test_registration_reaches_a_copy_of_the_journal_and_all_its_coordinators(
    service: Service, tmp_path: Path, postgres_url: str
) -> None:
    journal = f"sqlite:///{tmp_path}/journal.db"
    async with deployed(tmp_path, journal=journal) as original:
        await original.add(service.url)
    await original.command(f"journal copy {journal} {postgres_url}")

    async with (
        deployed(tmp_path, journal=postgres_url) as first,
        deployed(tmp_path, journal=postgres_url) as second,
    ):
        assert [await signatures(each, service) for each in (first, second)] == [1, 1]
        await first.command("participant rotate-secret limits")
        assert await signatures(second, service) == 2


@pytest.mark.soak
@pytest.mark.postgres
async def test_changed_registration_applies_at_all_coordinators_when_its_command_returns(
    service: Service, tmp_path: Path, postgres_url: str
) -> None:
    intervals = {"heartbeat_interval_ms": "1s", "heartbeat_timeout_ms": "10s"}
    subscribe = "--action tell:message --topic tell:paid"
    async with (
        deployed(tmp_path, journal=postgres_url) as first,
        deployed(tmp_path, None, journal=postgres_url, **intervals) as second,
    ):
        await second.add(service.url, subscribe, name="mail")
        await first.add(service.url, subscribe)
        published = await second.client.execute("pay", [trypact.message(topic="paid")], xid="m")
        assert len(published.branches) == 2
        await all_closed(first)

        # The second coordinator starts a transaction before it has loaded the removal.
        service.script["x", "confirm"] = [response(202, {"pending": True})] * 10_000
        async with second.server.coordinator.registry.store.changing:
            removal = asyncio.create_task(first.command("participant remove limits", code=5))
            registry = first.server.coordinator.registry
            # The route is gone before the first search for open transactions has ended.
            await until(lambda: not (registry.route("limits") or registry.store.changing.locked()))
            await second.client.execute("pay", USE, xid="x", wait_until="decided")
        assert "registered again" in (await removal).err
        service.script.clear()
        await all_closed(first)


@pytest.mark.soak
@pytest.mark.postgres
@pytest.mark.processes
async def test_workers_share_the_participants_of_the_settings_file(
    service: Service, tmp_path: Path, postgres_url: str
) -> None:
    arguments = ["--workers", "2", "--config", str(config(tmp_path, service.url))]
    process, address = start_coordinator(
        postgres_url, "127.0.0.1:0", {"LIMITS_SECRET": SECRET}, arguments
    )
    try:
        async with trypact.Client(address) as client:
            await client.execute("pay", USE)
        members = json.loads((await run("cluster", "-o", "json", server=address)).out)
    finally:
        await asyncio.to_thread(process.stop)
    assert len(members) == 2
    assert SECRET not in process.output
