"""The encoding of a refusal's code and text in the field `reason`.

Fences, the wire and the journal pass the field on unchanged. A field of its own would need a
migration in every participant's database, although the code of a refusal means nothing to the
coordinator. A code cannot contain the separator, so no text can change the code.
"""

import re

from trypact._shared.protocol.limits import REFUSAL_CODE_CHARACTERS_MAX

_CODE = re.compile(rf"[A-Za-z0-9_.-]{{1,{REFUSAL_CODE_CHARACTERS_MAX}}}")
_SEPARATOR = ": "
# Counters, statements and fences explain these codes with columns, rows and actions.
_TECHNICAL_CODES = frozenset(
    {"not_found", "ineligible", "null_amount", "overflow", "rejected", "UNKNOWN_DATABASE"}
    | {"KEY_IN_USE", "BRANCH_SKIPPED", "ALREADY_CANCELLED", "ALREADY_CONFIRMED", "NOT_TRIED"}
)


def encode_reason(code: str, text: str) -> str:
    """Return the reason with this code and text. Raises ValueError for an invalid code."""
    if not _CODE.fullmatch(code):
        raise ValueError(
            f"a refusal's code must be 1 to {REFUSAL_CODE_CHARACTERS_MAX} ASCII letters, digits, "
            f"'_', '.' and '-', such as 'out_of_stock', got {code!r}"
        )
    return code + _SEPARATOR + text if text else code


def decode_reason(reason: str) -> tuple[str, str]:
    """Return the code and the text of a reason; either can be empty."""
    code, _, text = reason.partition(_SEPARATOR)
    return (code, text) if _CODE.fullmatch(code) else ("", reason)


def without_technical_text(reason: str) -> str:
    """Return a reason for a buyer. The text of an application's own code is kept."""
    code, _ = decode_reason(reason)
    return code if code in _TECHNICAL_CODES else reason
