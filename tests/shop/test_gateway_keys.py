"""The folder with the keys of the gateways and the shop."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec
from trypact_shop.contracts.errors import Invalid
from trypact_shop.participants.payment.accounts import open_gateways
from trypact_shop.runtime.process.endpoints import KEYS_VARIABLE
from trypact_shop.runtime.web.gateway_keys import load_key, load_public_key, load_secret

pytestmark = pytest.mark.long

PEM = serialization.Encoding.PEM


def test_key_is_created_once_by_concurrent_processes(tmp_path: Path) -> None:
    with ThreadPoolExecutor(4) as pool:
        loaded = list(pool.map(lambda _: load_key(tmp_path / "keys", "shop"), range(4)))
    assert len({key.private_numbers() for key in loaded}) == 1
    (path,) = (tmp_path / "keys").iterdir()
    assert path.stat().st_mode & 0o777 == 0o600


def test_public_key_needs_no_private_key(tmp_path: Path) -> None:
    known = load_key(tmp_path / "other", "gateway").public_key()
    info = serialization.PublicFormat.SubjectPublicKeyInfo
    (tmp_path / "gateway.pub.pem").write_bytes(known.public_bytes(PEM, info))
    assert load_public_key(tmp_path, "gateway") == known
    assert not (tmp_path / "gateway.pem").exists()


def test_key_of_another_kind_is_rejected(tmp_path: Path) -> None:
    key = ec.generate_private_key(ec.SECP256R1())
    pkcs8, no_password = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    (tmp_path / "shop.pem").write_bytes(key.private_bytes(PEM, pkcs8, no_password))
    (tmp_path / "gateway.pub.pem").write_text("no key")
    with pytest.raises(Invalid, match=r"shop\.pem: not an RSA key"):
        load_key(tmp_path, "shop")
    with pytest.raises(Invalid, match=r"gateway\.pub\.pem: "):
        load_public_key(tmp_path, "gateway")


def test_wechat_secret_is_created_once_and_has_32_characters(tmp_path: Path) -> None:
    assert load_secret(tmp_path) == load_secret(tmp_path)
    (tmp_path / "wechat.secret").write_text("0123456789abcdef" * 2 + "\n")
    assert load_secret(tmp_path) == b"0123456789abcdef" * 2
    (tmp_path / "wechat.secret").write_text("short")
    with pytest.raises(Invalid, match=r"of 32 characters, but .*wechat\.secret has 5"):
        load_secret(tmp_path)


async def test_gateway_gets_the_public_url_for_callbacks_from_the_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(KEYS_VARIABLE, str(tmp_path))
    monkeypatch.setenv("TRYPACT_SHOP_NOTIFY_URL", "https://tunnel.test/payed/notify")
    async with httpx.AsyncClient() as http:
        page = await open_gateways("127.0.0.1:7072", http)["alipay"].page("17_1", 100, "tea")
    assert page.fields["notify_url"] == "https://tunnel.test/payed/notify"
