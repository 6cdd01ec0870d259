"""Masks secrets in the payloads, results and exceptions of branches before operators see them."""

import json
import re
from collections.abc import Iterable, Sequence

from trypact._shared.protocol.masking import MASK, Secrets, is_secret


def redact(data: bytes, keys: Sequence[str]) -> bytes:
    """Return JSON with the values of secret fields masked, and the mask for any other format.

    Args:
        data: a payload or a result.
        keys: lower-case texts. A field is secret if its name contains one of them.
    """
    if not (data and keys):
        return data
    is_masked = False

    def mask(fields: list[tuple[str, object]]) -> dict[str, object]:
        nonlocal is_masked
        masked = dict(fields)
        for name in masked:
            if is_secret(name, keys):
                masked[name] = MASK
                is_masked = True
        return masked

    try:
        shown = json.loads(data, object_pairs_hook=mask)
    except ValueError, RecursionError:
        # The secret fields of another format cannot be found, so all of it is masked.
        return MASK.encode()
    return json.dumps(shown, ensure_ascii=False).encode(errors="replace") if is_masked else data


def redact_message(message: str, data: Iterable[bytes], keys: Sequence[str]) -> str:
    """Return the message of an exception without the values that `redact` masks in `data`.

    The text after the name of a secret field is masked too, because it may be a value in another
    notation or from another source.
    """
    names = "|".join(map(re.escape, keys))
    if keys and (found := re.search(rf"(?i)(?:{names})\w*\W+(?=\w)", message)):
        message = message[: found.end()] + MASK
    return Secrets(data, keys).mask(message)
