"""Signed calls of the participant `fees`, as the coordinator sends them."""

import json
import secrets
from typing import Any

from trypact._concurrency.clock import now_us
from trypact._shared.protocol.signatures import key_of, signed_headers

SECRET, NEXT_SECRET = "whsec_Zmlyc3Q=", "whsec_c2Vjb25k"
JSON = {"content-type": "application/json"}


def new_xid() -> str:
    return secrets.token_hex(8)


def body_of(xid: str, operation: str = "try", payload: str = "null", **fields: Any) -> bytes:
    call = {"xid": xid, "branch_id": "fee", "action": "fees.charge", "kind": "tcc"}
    head = json.dumps({**call, "operation": operation, "attempt": 1, **fields})
    return f'{head[:-1]}, "payload": {payload}}}'.encode()


def signed(body: bytes, secret: str = SECRET, age_s: int = 0) -> dict[str, str]:
    return JSON | signed_headers([key_of(secret)], "id", now_us() // 10**6 - age_s, body)
