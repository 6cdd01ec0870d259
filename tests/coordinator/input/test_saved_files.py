"""Each file that people write works as editors and PowerShell save it."""

import asyncio
import sqlite3
import traceback
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest
import trypact
from trypact._participant.grpc.certificates import certificate_of_environment
from trypact._shared.protocol.metadata import token_metadata, using_token_file
from trypact._shared.protocol.signatures import key_of
from trypact._statements import from_file
from trypact_coordinator.cli.certificates import write_certificates
from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.journal.mysql.url import _tls_context
from trypact_coordinator.settings import _secret, load_settings
from trypact_shop.runtime.web import gateway_keys

from tests.support.cli import run
from tests.support.harness import branch, run_harness
from tests.support.http_api import JSON, serve_http
from tests.support.http_participant import SECRET, USE, Service, deployed
from tests.support.repository import ROOT
from tests.support.servers.process import free_address

TOKEN = "k3" * 20
Save = Callable[[str, str], Path]


@pytest.fixture(params=["utf-8", "utf-8-sig", "utf-16-le", "utf-16-be"])
def save(request: pytest.FixtureRequest, tmp_path: Path) -> Save:
    """Return a function that saves a text under a name, with the line ends of Windows."""

    def save(name: str, text: str) -> Path:
        mark = "\ufeff" if "16" in request.param else ""
        (tmp_path / name).write_text(f"{mark}{text}\n", request.param, newline="\r\n")
        return tmp_path / name

    return save


async def test_coordinator_and_commands_read_their_secrets(save: Save, tmp_path: Path) -> None:
    async with Service() as service:
        config = save("trypact.toml", f'# Zürich\nadmin-token-file = "{save("admin", TOKEN)}"')
        async with deployed(tmp_path, config) as site:
            shop = save("shop", TOKEN[::-1])
            await site.command(f"token create shop --scope initiator --secret-file {shop}", TOKEN)
            add = f"participant add limits --url {service.url} --action use:tcc --secret-file"
            await site.command(f"{add} {save('secret', SECRET)}", TOKEN)

            with using_token_file(shop):
                await site.client.execute("pay", USE, xid="x")

    assert service.operations("x") == ["try", "confirm"]


async def test_tls_files_work_on_both_sides(
    save: Save, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificates(tmp_path, ["127.0.0.1"])
    names = ("ca.pem", "server.pem", "server.key", "client.pem", "client.key")
    authority, certificate, key, own, own_key = (
        str(save(name, (tmp_path / name).read_text())) for name in names
    )
    monkeypatch.setenv("TRYPACT_CA", authority)
    monkeypatch.setenv("TRYPACT_CLIENT_CERT", own)
    monkeypatch.setenv("TRYPACT_CLIENT_KEY", own_key)

    tls = {"tls_cert": certificate, "tls_key": key, "tls_client_ca": authority}
    async with deployed(tmp_path, **tls) as site:
        with pytest.raises(trypact.errors.UnknownTransaction):
            await site.client.get("x")

    context = _tls_context({"ssl_ca": authority, "ssl_cert": own, "ssl_key": own_key})
    assert len(context.get_ca_certs()) == 1


async def test_commands_read_xids_from_stdin(save: Save) -> None:
    async with run_harness() as harness:
        await asyncio.gather(*(harness.execute(branch(), xid=xid) for xid in "ab"))
        stdin = save("xids", "a\nb").read_bytes()
        shown = await run(
            "tx", "show", "-", "-o", "ids", server=harness.server.address, stdin=stdin
        )

    assert shown.out.split() == ["a", "b"]


def test_participant_reads_its_file(save: Save, tmp_path: Path) -> None:
    example = ROOT / "examples/file"
    with closing(sqlite3.connect(tmp_path / "stock.db")) as database:
        database.executescript((example / "stock.sql").read_text())

    file = save("stock.toml", (example / "stock.toml").read_text())

    assert from_file.load(file, creates_fence=True).name == "stock"


def test_shop_reads_the_keys_of_its_gateways(save: Save, tmp_path: Path) -> None:
    key = gateway_keys.load_key(tmp_path, "shop")
    secret = gateway_keys.load_secret(tmp_path)
    for name in ("shop.pem", "wechat.secret"):
        save(name, (tmp_path / name).read_text())

    assert gateway_keys.load_public_key(tmp_path, "shop") == key.public_key()
    assert gateway_keys.load_secret(tmp_path) == secret


async def test_json_body_may_have_a_byte_order_mark() -> None:
    async with run_harness() as harness, serve_http(harness) as http:
        for size in (0, 100_000):
            body = '{"name": "order"}'.ljust(size).encode("utf-8-sig")
            assert (await http.put(str(size), content=body, headers=JSON)).is_success


async def test_line_of_stdin_with_several_words_names_no_transaction() -> None:
    async with run_harness() as harness:
        await asyncio.gather(*(harness.execute(branch(), xid=xid) for xid in ("a", "17")))
        stdin = b"a  # like order 17\n"
        shown = await run(
            "tx", "show", "-", "-o", "ids", server=harness.server.address, stdin=stdin
        )

    assert shown.code != 0
    assert shown.out == ""


def test_certificates_with_comments_in_utf_8_need_no_writable_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificates(tmp_path, ["127.0.0.1"])
    names = {"ssl_ca": "ca.pem", "ssl_cert": "client.pem", "ssl_key": "client.key"}
    for file in map(tmp_path.joinpath, names.values()):
        file.write_bytes("# Főtanúsítvány\n".encode() + file.read_bytes())
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))

    context = _tls_context({option: str(tmp_path / name) for option, name in names.items()})

    assert len(context.get_ca_certs()) == 1


@pytest.mark.parametrize(
    "data",
    [
        "# Zürich".encode("latin-1"),
        "# no mark".encode("utf-16-le"),
        "# Zurich".encode("utf-32"),
    ],
    ids=["latin-1", "utf-16 without a mark", "utf-32"],
)
def test_file_in_another_encoding_is_rejected_without_its_content(
    data: bytes, tmp_path: Path
) -> None:
    (file := tmp_path / "trypact.toml").write_bytes(data)

    with pytest.raises(BadSetting, match=r"is not text in UTF-8 .*; save it as UTF-8"):
        load_settings({}, {}, file, {})


def test_signing_secret_in_a_variable_may_have_a_byte_order_mark() -> None:
    assert key_of(f"\ufeff{SECRET}") == key_of(SECRET)
    assert _secret("secret", "", "VARIABLE", {"VARIABLE": f"\ufeff{SECRET}\r\n"}) == SECRET


def test_malformed_token_never_reaches_grpc_whose_error_would_quote_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("TRYPACT_TOKEN", "\ufeffab\r\ncd\u200b ")

    assert token_metadata() == (("authorization", "Bearer abcd"),)


@pytest.mark.parametrize(
    "name",
    [
        "TRYPACT_TOKEN_FILE",
        "TRYPACT_CLIENT_KEY",
        "TRYPACT_PARTICIPANT_KEY",
        "admin_token_file",
        "alert_secret_file",
        "tls_key",
    ],
)
async def test_credential_in_place_of_its_file_is_in_no_error(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_certificates(tmp_path, ["127.0.0.1"])
    certificate = str(tmp_path / "server.pem")
    value = f"-----BEGIN PRIVATE KEY-----\n{TOKEN}" if name.lower().endswith("key") else TOKEN
    monkeypatch.setenv(name, value)

    async def use() -> None:
        if name.islower():
            tls = {"tls_cert": certificate} if name == "tls_key" else {}
            async with deployed(
                tmp_path, alert_url=f"http://{free_address()}", **tls, **{name: value}
            ):
                return
        for variable in ("TRYPACT_CA", "TRYPACT_CLIENT_CERT", "TRYPACT_PARTICIPANT_CERT"):
            monkeypatch.setenv(variable, certificate)
        if name == "TRYPACT_PARTICIPANT_KEY":
            certificate_of_environment("shop")
        if name == "TRYPACT_TOKEN_FILE":
            monkeypatch.delenv("TRYPACT_CA")
        async with trypact.Client(free_address()) as client:
            await client.get("x")

    with pytest.raises((BadSetting, trypact.errors.InvalidRequest)) as failure:
        await use()

    assert TOKEN not in "".join(traceback.format_exception(failure.value))


@pytest.mark.parametrize(
    "command", ["token create ada --scope admin", "participant rotate-secret a"]
)
async def test_secret_in_place_of_its_file_is_not_printed(command: str) -> None:
    failed = await run(*command.split(), "--secret-file", TOKEN, server=free_address())

    assert "the file of a secret cannot be read" in failed.err
    assert TOKEN not in failed.err
