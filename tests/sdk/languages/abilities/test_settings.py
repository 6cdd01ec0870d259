"""Each library takes its settings as people save and type them, or names the cause of a mistake."""

import codecs
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.sdk.languages.abilities.initiators import System, pay, run_system, script
from tests.support.language_services import SECRET, TOOL_SECONDS_MAX
from tests.support.servers.process import OutputNotFound, free_address

pytestmark = [pytest.mark.soak, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]
HTTP_CLIENTS = [
    pytest.param("Go", marks=pytest.mark.go),
    pytest.param("Java", marks=pytest.mark.maven),
    pytest.param("TypeScript", marks=pytest.mark.node),
]


@pytest.fixture
def system(tmp_path: Path, postgres_url: str) -> Iterator[System]:
    with run_system(tmp_path, postgres_url) as running:
        yield running


def order_with(system: System, column: str, name: str, **variables: str) -> tuple[object, str]:
    """Start a service, and return its response to an order, and its output.

    A service may also reject its settings at startup.
    """
    try:
        service = system.start(column, name, **variables)
    except OutputNotFound as error:
        return "", str(error)
    return service.run(script(pay())), service.process.output


def check_saved_files(system: System, column: str, encoding: str) -> None:
    """Windows saves a file with a byte order mark and CRLF, and `$(cat FILE)` keeps that mark."""
    name, file = f"shop{encoding[4]}", system.folder / encoding
    token = system.cli("token", "create", encoding, "--scope=initiator").strip()
    file.write_text(f"{token}\n", encoding, newline="\r\n")
    variables = {
        "TRYPACT_SIGNING_SECRET": f"{codecs.BOM_UTF8.decode()}{SECRET}\r",
        "TRYPACT_TOKEN_FILE": f"{file}\r",
        "TRYPACT_URL": f"{codecs.BOM_UTF8.decode()} {system.url}/ \r",
        "TRYPACT_CA": "\r",
        "LC_ALL": "C.UTF-8",
    }
    service = system.start(column, name, **variables)
    assert service.run(script(pay())) == [5], encoding

    system.add("shop", f"{service.url}/trypact", "settle:message", "relay:saga")
    system.cli("participant", "ping", "shop")
    # A parser would reject this body with 400.
    unsigned = system.http.post(
        service.participant_url,
        content=b"[" * 500_000,
        headers={"content-type": "application/json"},
    )
    assert unsigned.status_code == 401


def check_malformed_token(system: System, column: str) -> None:
    file = system.folder / "malformed"
    file.write_text("first-half-of-a-token\n\x01second-half-of-a-token\n")

    error, output = order_with(system, column, "malformed_token", TRYPACT_TOKEN_FILE=str(file))

    assert "token" in f"{error}{output}".lower()
    assert "half-of-a-token" not in f"{error}{output}"


def check_url(system: System, column: str, name: str, url: str, cause: str) -> None:
    error, output = order_with(system, column, name, TRYPACT_URL=url)

    assert cause in f"{error}{output}"
    assert "OutcomeUnknown" not in f"{error}{output}"


@pytest.mark.parametrize("column", ["Python, HTTP", *HTTP_CLIENTS])
def test_library_reads_settings_as_people_write_them(system: System, column: str) -> None:
    for encoding in "utf-8-sig", "utf-16":
        check_saved_files(system, column, encoding)
    with ThreadPoolExecutor() as threads:
        checks = [threads.submit(check_malformed_token, system, column)]
        # Python's client has no URL.
        if not column.startswith("Python"):
            mistakes = [
                ("no_scheme", system.url.removeprefix("http://"), "http(s)://"),
                ("grpc_port", f"http://{system.address}", "gRPC"),
            ]
            checks += [threads.submit(check_url, system, column, *each) for each in mistakes]
    for check in checks:
        check.result()


@pytest.mark.parametrize("column", HTTP_CLIENTS)
def test_library_reports_no_unknown_outcome_when_the_port_is_closed(
    system: System, column: str
) -> None:
    """The client retries until its deadline."""
    check_url(system, column, "closed_port", f"http://{free_address()}", "COORDINATOR_UNAVAILABLE")
