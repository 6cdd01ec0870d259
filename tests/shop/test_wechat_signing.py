"""WeChat Pay's signatures and encryption."""

from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from trypact_shop.contracts import wechat_signing
from trypact_shop.contracts.errors import Invalid
from trypact_shop.contracts.wechat_signing import MAX_AGE_S

pytestmark = pytest.mark.long

NOW = 1_800_000_000
SECRET = b"0123456789abcdef" * 2
MERCHANT = {"mchid": "1900000001", "serial_no": "5157"}


@pytest.fixture(scope="module")
def key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def test_each_line_of_the_signed_content_ends_with_a_newline() -> None:
    lines = ("GET", "/v3/certificates", "1554208460", "593BEC0C930BF1AFEB40B4A08C8FB242", "")
    expected = "GET\n/v3/certificates\n1554208460\n593BEC0C930BF1AFEB40B4A08C8FB242\n\n"
    assert wechat_signing.signed_content(*lines) == expected


@pytest.mark.parametrize(
    ("method", "path", "body", "valid"),
    [
        ("POST", "/v3/x?a=1", '{"name":"茶"}', True),
        ("GET", "/v3/x?a=1", '{"name":"茶"}', False),
        ("POST", "/v3/x", '{"name":"茶"}', False),
        ("POST", "/v3/x?a=1", "", False),
    ],
)
def test_authorization_is_valid_for_its_request_only(
    key: rsa.RSAPrivateKey, method: str, path: str, body: str, valid: bool
) -> None:
    header = wechat_signing.authorization("POST", "/v3/x?a=1", '{"name":"茶"}', MERCHANT, key, NOW)
    assert header.startswith('WECHATPAY2-SHA256-RSA2048 nonce_str="')
    assert 'mchid="1900000001"' in header
    is_valid = wechat_signing.is_authorized(method, path, body, header, key.public_key())
    assert is_valid is valid


@pytest.mark.parametrize("header", ["", "Basic eDp5", 'WECHATPAY2-SHA256-RSA2048 signature="é"'])
def test_authorization_of_another_form_is_invalid(key: rsa.RSAPrivateKey, header: str) -> None:
    assert not wechat_signing.is_authorized("GET", "/", "", header, key.public_key())


@pytest.mark.parametrize(
    ("changes", "body", "age_s", "field"),
    [
        ({}, "{}", MAX_AGE_S, None),
        ({}, "{}", MAX_AGE_S + 1, "Wechatpay-Timestamp"),
        ({}, "{}", -MAX_AGE_S - 1, "Wechatpay-Timestamp"),
        ({}, "{ }", 0, "Wechatpay-Signature"),
        ({"Wechatpay-Timestamp": str(NOW + 1)}, "{}", 0, "Wechatpay-Signature"),
        ({"Wechatpay-Nonce": ""}, "{}", 0, "Wechatpay-Signature"),
    ],
)
def test_message_is_accepted_unchanged_and_for_five_minutes(
    key: rsa.RSAPrivateKey, changes: dict[str, str], body: str, age_s: int, field: str | None
) -> None:
    headers = wechat_signing.sign_message("{}", key, "PUB_KEY_ID_1", NOW) | changes
    found = None
    try:
        wechat_signing.check_message(headers, body, key.public_key(), NOW + age_s)
    except Invalid as invalid:
        found = invalid.field
    assert found == field


def test_resource_is_decrypted_with_its_secret_only() -> None:
    resource = wechat_signing.encrypt({"out_trade_no": "17_1"}, SECRET)
    assert wechat_signing.decrypt(resource, SECRET) == {"out_trade_no": "17_1"}
    with pytest.raises(Invalid, match=r"^resource cannot be decrypted .*InvalidTag"):
        wechat_signing.decrypt(resource, SECRET[::-1])


@pytest.mark.parametrize("changes", [{"nonce": None}, {"ciphertext": "é"}, {"ciphertext": None}])
def test_malformed_resource_is_rejected(changes: dict[str, Any]) -> None:
    resource = wechat_signing.encrypt({"out_trade_no": "17_1"}, SECRET)
    with pytest.raises(Invalid, match=r"^resource cannot be decrypted "):
        wechat_signing.decrypt(resource | changes, SECRET)
