"""Alipay's signatures. `openssl dgst -sha256 -sign` made the known signature."""

import base64

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from trypact_shop.contracts import alipay_signing as signing

pytestmark = pytest.mark.long

PUBLIC_KEY = (
    "MIIBIjANBgkqhkiG9w0BAQEFAAOCAQ8AMIIBCgKCAQEA3SWnxTjgbay/F0NSIaufOT2x4of8IwwShWEgVHD4ap7m"
    "Xuhs/LZ74zlYROfPfz96Sr4gw+TACJxPC/Si5Anm1vDvhthRU+TkNoiyn42qJnXijOMWMhaKjAJYWy+MF2UXwmWH"
    "14UF4DqYgn5ujpaVJ1brA5JAJO82852uN2TcbLwEdSvlYAntjXns5emLwf1JsQflRHVwLQ91dT9/fkHXvN0LnWkh"
    "hTzhlnBsOZ5KFyZPx9mgTONLZmhELv3HaTySBdI8GEyARXrvrc5nJWkLtF2UcyQxqJ47rNsQT1uC1pxqpUHqO8G1"
    "59yh7tmCCshQFc8/ThUbGLQvTJ+bTSnYjQIDAQAB"
)
SIGNATURE = (
    "HmhXoxkODtMG9YIETLblIzvq6bd7ngZ4Nh1GGXTDUGWHakgbnzpP0s8rIdspV/NbGu6p9II83USez7FYxu8jJmsO"
    "0UqS//nO28EqS+da8xGHFO/ef74FSpqO/204zgX3Sodke9365Ca18CemGgDFQScHSgLswumQwz4upQAW9oMaihus"
    "+j2KJSLYYzMyLVTbz3u89zxCjYxpHwyxYLeikba/GBB9S/m07qcZ35iHor6ZbrmHGzm17dbYvhvxHnfgloKmI+b0"
    "qcLe43SSK5JgE4A7rf2WtINOMwDno6nkI7tH3S2WJoqJqpKTRIs19uVsmxp65aPq4Sb+s+cY9k9+5w=="
)
CONTENT = "app_id=2021&subject=茶 & tea + more&total_amount=112.00"


@pytest.fixture(scope="module")
def key() -> rsa.RSAPrivateKey:
    return rsa.generate_private_key(public_exponent=65537, key_size=2048)


def test_signature_of_openssl_is_valid_for_its_content_only() -> None:
    known = serialization.load_der_public_key(base64.b64decode(PUBLIC_KEY))
    assert isinstance(known, rsa.RSAPublicKey)
    assert signing.is_signed(CONTENT, SIGNATURE, known)
    assert not signing.is_signed(CONTENT.replace("112.00", "112.01"), SIGNATURE, known)
    assert not signing.is_signed(CONTENT, "é", known)
    assert not signing.is_signed(CONTENT, "", known)


def test_signature_is_valid_for_its_key_only(key: rsa.RSAPrivateKey) -> None:
    signature = signing.sign(CONTENT, key)
    other = rsa.generate_private_key(public_exponent=65537, key_size=2048)
    assert signing.is_signed(CONTENT, signature, key.public_key())
    assert not signing.is_signed(CONTENT, signature, other.public_key())


def test_signed_content_of_requests_and_callbacks_has_sorted_parameters() -> None:
    parameters = {"total": "1.00", "sign": "s", "sign_type": "RSA2", "body": "", "Id": "ü=&"}
    assert signing.request_content(parameters) == "Id=ü=&&sign_type=RSA2&total=1.00"
    assert signing.callback_content(parameters) == "Id=ü=&&body=&total=1.00"


def test_response_signature_covers_the_json_text(key: rsa.RSAPrivateKey) -> None:
    method, response = "alipay.trade.query", {"code": "10000", "subject": '茶 "}'}
    body = signing.response_body(method, response, key)
    assert body.startswith('{"alipay_trade_query_response":{"code":"10000"')
    assert signing.read_response(method, body.encode(), key.public_key()) == response
    with pytest.raises(ValueError, match="signature"):
        signing.read_response(method, body.replace("10000", "40004").encode(), key.public_key())
