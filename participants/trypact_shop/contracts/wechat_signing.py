"""The signatures and the encryption of WeChat Pay's API v3.

The merchant signs its requests, and the gateway its responses and callbacks, with RSA and SHA-256.
The content of a callback is encrypted too, with a secret of 32 characters that both sides have.
"""

import base64
import binascii
import json
import re
import secrets
from collections.abc import Mapping
from typing import Any

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from trypact_shop.contracts.alipay_signing import is_signed, sign
from trypact_shop.contracts.errors import Invalid

SCHEME = "WECHATPAY2-SHA256-RSA2048"
# Messages with an older timestamp are rejected, in seconds.
MAX_AGE_S = 300
_ALGORITHM = "AEAD_AES_256_GCM"
_PARAMETER = re.compile(r'(\w+)="([^"]*)"')


def signed_content(*lines: str) -> str:
    """Return the signed content of a message. Each line has a newline, the last one too."""
    return "".join(f"{line}\n" for line in lines)


def authorization(
    method: str, path: str, body: str, merchant: Mapping[str, str], key: rsa.RSAPrivateKey, now: int
) -> str:
    """Return the header `Authorization` of a request.

    Args:
        method: of HTTP.
        path: with its query.
        body: empty for GET.
        merchant: the merchant's `mchid`, and the `serial_no` of its certificate.
        key: the merchant's.
        now: seconds since 1970.
    """
    nonce = secrets.token_hex(16)
    signature = sign(signed_content(method, path, str(now), nonce, body), key)
    fields = {"nonce_str": nonce, "timestamp": str(now), "signature": signature} | dict(merchant)
    return f"{SCHEME} " + ",".join(f'{name}="{value}"' for name, value in fields.items())


def is_authorized(
    method: str, path: str, body: str, header: str, merchant: rsa.RSAPublicKey
) -> bool:
    """Whether the header `Authorization` has the merchant's signature of a request."""
    scheme, _, rest = header.partition(" ")
    fields = dict(_PARAMETER.findall(rest))
    lines = (method, path, fields.get("timestamp", ""), fields.get("nonce_str", ""), body)
    signature = fields.get("signature", "")
    return scheme == SCHEME and is_signed(signed_content(*lines), signature, merchant)


def sign_message(body: str, key: rsa.RSAPrivateKey, serial: str, now: int) -> dict[str, str]:
    """Return the headers that sign a response or callback of the gateway."""
    nonce = secrets.token_hex(16)
    return {
        "Wechatpay-Timestamp": str(now),
        "Wechatpay-Nonce": nonce,
        "Wechatpay-Serial": serial,
        "Wechatpay-Signature": sign(signed_content(str(now), nonce, body), key),
        "Wechatpay-Signature-Type": SCHEME,
    }


def check_message(
    headers: Mapping[str, str], body: str, gateway: rsa.RSAPublicKey, now: float
) -> None:
    """Raise Invalid unless the gateway has signed a message, at most MAX_AGE_S ago."""
    timestamp, nonce = headers.get("Wechatpay-Timestamp", ""), headers.get("Wechatpay-Nonce", "")
    signature = headers.get("Wechatpay-Signature", "")
    if not is_signed(signed_content(timestamp, nonce, body), signature, gateway):
        raise Invalid(
            "Wechatpay-Signature",
            "is not a valid signature; sign with RSA, SHA-256 and the gateway's key",
        )
    if abs(now - int(timestamp)) > MAX_AGE_S:
        raise Invalid(
            "Wechatpay-Timestamp",
            f"must be within {MAX_AGE_S} s of this machine's clock, got {timestamp}",
        )


def encrypt(content: Mapping[str, Any], secret: bytes) -> dict[str, str]:
    """Return the encrypted `resource` of a callback."""
    nonce, kind = secrets.token_hex(6), "transaction"
    cipher = AESGCM(secret).encrypt(nonce.encode(), json.dumps(content).encode(), kind.encode())
    return {
        "original_type": kind,
        "algorithm": _ALGORITHM,
        "ciphertext": base64.b64encode(cipher).decode(),
        "nonce": nonce,
        "associated_data": kind,
    }


def decrypt(resource: Mapping[str, Any], secret: bytes) -> dict[str, Any]:
    """Return the content of a callback's `resource`. Raises Invalid."""
    try:
        content = AESGCM(secret).decrypt(
            str(resource["nonce"]).encode(),
            base64.b64decode(resource["ciphertext"]),
            str(resource.get("associated_data") or "").encode(),
        )
        return dict(json.loads(content))
    except (InvalidTag, KeyError, TypeError, ValueError, binascii.Error) as error:
        raise Invalid(
            "resource",
            f"cannot be decrypted ({type(error).__name__}); "
            f"encrypt it with {_ALGORITHM} and the merchant's API key",
        ) from None
