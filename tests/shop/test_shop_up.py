"""The settings that `trypact shop up` chooses for the web pages."""

import socket

import pytest
from trypact_shop.cli import processes
from trypact_shop.runtime.process.endpoints import CONSOLE_VARIABLE, COORDINATOR

pytestmark = pytest.mark.long


@pytest.mark.soak
def test_shop_up_links_to_the_console_while_trypact_dev_runs(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as console:
        address = f"127.0.0.1:{console.getsockname()[1]}"
        monkeypatch.setattr(processes, "CONSOLE", address)

        assert processes._console_of(COORDINATOR) == {CONSOLE_VARIABLE: f"http://{address}"}
        assert processes._console_of("other.example:7000") == {}
    assert processes._console_of(COORDINATOR) == {}


def test_shop_up_shows_sample_accounts_only_on_loopback() -> None:
    hosts = ["127.0.0.1", "localhost", "0.0.0.0", "", "192.0.2.1", "127.example"]

    assert [host for host in hosts if processes._is_local(f"{host}:7070", {})] == hosts[:2]
