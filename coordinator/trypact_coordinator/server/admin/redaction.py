"""Masks secrets in the payloads, results and exceptions of branches before operators see them."""

import json
import re
from collections.abc import Iterable, Iterator, Sequence

from trypact_coordinator.text import one_line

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
            if _is_secret(name, keys):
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


def redact_message(message: str, data: Iterable[bytes], keys: Sequence[str]) -> str:
    """Return the message of an exception without the values that `redact` masks in `data`.

    The text after the name of a secret field is masked too, because it may be a value in another
    notation or from another source.
    """
    secrets: set[str] = set()
    for each in data:
        try:
            secrets.update(_secret_values(json.loads(each, parse_int=str, parse_float=str), keys))
        except RecursionError:
            return MASK
        except ValueError:
            continue
    names = "|".join(map(re.escape, keys))
    if keys and (found := re.search(rf"(?i)(?:{names})\w*\W+(?=\w)", message)):
        message = message[: found.end()] + MASK
    # In one pass, because a secret may also occur in the mask.
    quoted = sorted((each for each in secrets if each and each in message), key=len, reverse=True)
    return re.sub("|".join(map(re.escape, quoted)), MASK, message) if quoted else message


def _secret_values(value: object, keys: Sequence[str], is_secret: bool = False) -> Iterator[str]:
    if isinstance(value, dict):
        for name, each in value.items():
            yield from _secret_values(each, keys, is_secret or _is_secret(name, keys))
    elif isinstance(value, list):
        for each in value:
            yield from _secret_values(each, keys, is_secret)
    elif is_secret and isinstance(value, str):
        yield one_line(value)


def _is_secret(name: str, keys: Sequence[str]) -> bool:
    return any(key in name.lower() for key in keys)
