"""Masks secrets in the results of branches before operators see them."""

import json
from collections.abc import Sequence

MASK = "***"


def redact(result: bytes, keys: Sequence[str]) -> bytes:
    """Return a JSON result with the values of secret fields masked. Others stay unchanged.

    Args:
        result: as the participant has returned it.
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
        shown = json.loads(result, object_pairs_hook=mask)
    except RecursionError:
        # Its fields are nested too deeply to be checked.
        return MASK.encode()
    except ValueError:
        return result
    return json.dumps(shown, ensure_ascii=False).encode(errors="replace") if is_masked else result
