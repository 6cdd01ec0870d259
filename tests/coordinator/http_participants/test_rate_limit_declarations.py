"""The rate limit in a command, in the settings file, and in the registration of a process."""

import json
from pathlib import Path
from typing import Any

import httpx
import pytest
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.ports import Instance, RateLimit

from tests.support.http_participant import Deployment, Service, deployed
from tests.support.repository import ROOT
from tests.support.servers.process import free_address

pytestmark = pytest.mark.long

VECTORS = json.loads((ROOT / "tests/sdk/languages/rate_limits.json").read_text())
FILE = """
[participants.limits]
url = "{url}"
actions = ["use:tcc", "tell:message"]
rate-limits = {limits}
secret-variable = "LIMITS_SECRET"
"""


async def stored_limits(deployment: Deployment) -> dict[str, RateLimit]:
    instances = await deployment.server.coordinator.objects.all(Instance)
    return {verb: limit for each in instances for verb, limit in each.rate_limits}


async def test_command_stores_a_rate_limit_and_removes_it_when_it_is_omitted(
    deployment: Deployment, service: Service
) -> None:
    await deployment.add(service.url, "--rate-limit use:psp:0.5:3")
    assert await stored_limits(deployment) == {"use": RateLimit("psp", 0.5, 3)}
    (listed,) = await deployment.json("participant list")
    assert listed["actions"][0]["rate_limit"] == {"name": "psp", "per_second": 0.5, "requests": 3}
    assert "use (tcc) under psp" in (await deployment.command("participant list -o wide")).out

    await deployment.add(service.url)
    assert await stored_limits(deployment) == {}


async def test_command_names_the_cause_of_an_invalid_rate_limit(
    deployment: Deployment, service: Service
) -> None:
    add = f"participant add limits --url {service.url} --action use:tcc --rate-limit"
    malformed = ("use:8", "use:psp", "use:psp:8/s", "use:psp:0,5", "use:psp:8:1.5", "use:psp:8:1:1")
    errors = dict.fromkeys(malformed, "is not VERB:NAME:RATE[:REQUESTS]; write the requests") | {
        "pay:psp:8": "the verbs are use",
        "use:PSP:8": "the rate limit of use must have a name",
        "use:psp:0": "must allow 0.001 to 100000",
        "use:psp:nan": "got nan",
        "use:psp:8:0": "1 to 100 requests, got 0",
        "use:psp:8 --rate-limit use:mail:2": "two different rate limits",
    }

    for limit, error in errors.items():
        assert error in (await deployment.command(f"{add} {limit}", code=2)).err


async def test_settings_file_declares_rate_limits(service: Service, tmp_path: Path) -> None:
    file = tmp_path / "trypact.toml"
    file.write_text(FILE.format(url=service.url, limits=["use:psp:8", "tell: psp: 8: 2"]))
    async with deployed(tmp_path, file) as deployment:
        assert await stored_limits(deployment) == {
            "use": RateLimit("psp", 8),
            "tell": RateLimit("psp", 8, 2),
        }

    file.write_text(FILE.format(url=service.url, limits=["use:psp:-1"]))
    with pytest.raises(BadSetting, match=r"participants\.limits.*the rate limit of use must allow"):
        async with deployed(tmp_path, file):
            pass


async def test_registration_over_http_checks_its_rate_limit(
    service: Service, tmp_path: Path
) -> None:
    async with deployed(tmp_path, http_listen=free_address()) as site, httpx.AsyncClient() as http:
        url = f"{site.server.http_url}/v1/participants/limits/instances/1-a?revision=1"

        async def register(**limit: Any) -> httpx.Response:
            action = {"verb": "use", "kinds": ["tcc"], "rate_limit": limit}
            return await http.put(url, json={"url": service.url, "actions": [action]})

        for each in VECTORS["invalid"]:
            response = await register(
                name=each["name"], per_second=each["perSecond"], requests=each["requests"]
            )
            assert response.status_code == 400
            assert "actions[0].rate_limit" in response.json()["detail"]
            assert each["error"] in response.json()["detail"]
        assert "must be a number" in (await register(name="psp", per_second="8")).text
        assert "per_second" in (await register(name="psp")).text
        assert await stored_limits(site) == {}

        assert (await register(name="psp", per_second=7.5)).status_code == 200
        assert await stored_limits(site) == {"use": RateLimit("psp", 7.5)}
