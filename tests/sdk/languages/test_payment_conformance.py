"""The documented command of the conformance suite passes on each example's payment step."""

import asyncio
import json
import re
import socket
from contextlib import AsyncExitStack

import pytest
from trypact._shared.protocol.signatures import SECRET_VARIABLE

from tests.sdk.languages import wallet
from tests.sdk.languages.pay_later import EXAMPLE, shop_command
from tests.sdk.languages.provider import Provider
from tests.support.language_services import SECRET, TOOL_SECONDS_MAX, install_fence, run_tool
from tests.support.repository import ROOT, read
from tests.support.servers.process import (
    BIN,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.waiting import SECONDS_MAX, until

TARGET = "http://127.0.0.1:8000/trypact shop.pay"
LANGUAGES = [
    "python",
    pytest.param("go", marks=pytest.mark.go),
    pytest.param("java", marks=pytest.mark.maven),
    pytest.param("typescript", marks=pytest.mark.node),
]


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
@pytest.mark.usefixtures("processes")
@pytest.mark.parametrize("language", LANGUAGES)
async def test_payment_example_passes_conformance(language: str, postgres_url: str) -> None:
    install_fence(postgres_url)
    port = free_port()
    own_port, coordinator_address = free_port(), free_address()
    provider = Provider(f"http://127.0.0.1:{port}")
    variables = {
        "DATABASE_URL": wallet.jdbc_url("postgres", postgres_url).removeprefix("jdbc:"),
        "PORT": str(port),
        "PROVIDER_URL": provider.url,
        "TRYPACT_URL": f"http://{coordinator_address}",
        SECRET_VARIABLE: SECRET,
    }
    shop, target = shop_command(language, port), f"http://127.0.0.1:{own_port}/trypact shop.pay"
    if language == "java":
        shop.append(f"--trypact.participant.port={own_port}")
        shop.append(f"--trypact.participant.signing-secret={SECRET}")
    elif language == "python":
        code = f"import shop; shop.shop.run('127.0.0.1:{own_port}')"
        shop = [BIN / "python", "-c", code]
        target = f"127.0.0.1:{own_port} shop.pay"
    else:
        variables["TRYPACT_PARTICIPANT_LISTEN"] = f"127.0.0.1:{own_port}"
    page = read("docs/how-to/test-your-participant.md").text
    (options,) = re.findall(rf"(?s)trypact conformance {TARGET} (.*?)\n```", page)
    options = options.replace("http://127.0.0.1:8001", provider.url)
    command = f"{BIN}/trypact conformance {target} {options} -o json"
    command += f" --request-timeout {SECONDS_MAX:g}s"

    async with AsyncExitStack() as stack:
        await stack.enter_async_context(provider.serve())
        # Until an instance has registered, it cannot tell a forged call from an early one.
        arguments = ("--http-listen", coordinator_address)
        coordinator, _ = await asyncio.to_thread(start_coordinator, "memory:", arguments=arguments)
        stack.callback(coordinator.kill)
        process = ServerProcess(shop, variables, EXAMPLE)
        stack.callback(process.kill)
        # These two shops open the port of their routes after the registration.
        last_port = port if language in ("go", "typescript") else own_port
        await until(lambda: is_listening(last_port), seconds_max=4 * SECONDS_MAX)
        output = await asyncio.to_thread(
            run_tool, ["sh", "-c", command], ROOT, {SECRET_VARIABLE: SECRET}
        )

    passed = {each["case"] for each in json.loads(output) if each["status"] == "passed"}
    assert {"late-effect", "repeated-poll"} <= passed, output
