"""Masks secrets in the payloads and results of branches before operators see them."""

import json
from collections.abc import Sequence

MASK = "***"


def redact(data: bytes, keys: Sequence[str]) -> bytes:
    """Return JSON with the values of secret fields masked. Other formats stay unchanged.

    Args:
        data: a payload or a result.
        keys: lower-case texts. A field is secret if its name contains one of them.
    """
    is_masked = False

    def mask(fields: list[tuple[str, object]]) -> dict[str, object]:
        nonlocal is_masked
        masked = dict(fields)
        for name in masked:
            if any(key in name.lower() for key in keys):
                masked[name] = MASK
                is_masked = True
        return masked

    try:
        shown = json.loads(data, object_pairs_hook=mask)
    except RecursionError:
        # Its fields are nested too deeply to be checked.
        return MASK.encode()
    except ValueError:
        return data
    return json.dumps(shown, ensure_ascii=False).encode(errors="replace") if is_masked else data
