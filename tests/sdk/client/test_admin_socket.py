"""The choice between the administrator's socket and the address of a coordinator."""

import socket

import pytest
from trypact._shared.protocol.admin_socket import local_socket


def test_local_socket_is_used_only_while_a_process_listens_on_it(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    path, address = tmp_path_factory.mktemp("s") / "s", "127.0.0.1:7000"
    monkeypatch.setenv("TRYPACT_ADMIN_SOCKET", str(path))
    assert local_socket(address) == address

    with socket.create_server(str(path), family=socket.AF_UNIX):
        assert local_socket(address) == f"unix:{path}"

    assert (path.exists(), local_socket(address)) == (True, address)
