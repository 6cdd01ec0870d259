"""Amounts of money as texts in yuan. Everywhere else they are whole cents."""

import re
import unicodedata

from trypact_shop.contracts.errors import Invalid

_YUAN = re.compile(r"(0|[1-9][0-9]{0,9})(?:\.([0-9]{1,2}))?", re.ASCII)


def yuan(cents: int) -> str:
    """Return an amount as forms and gateways write it: 11200 is "112.00"."""
    return f"{'-' if cents < 0 else ''}{abs(cents) // 100}.{abs(cents) % 100:02}"


def cents(field: str, amount: object) -> int:
    """Read an amount in yuan. Raises Invalid."""
    found = _YUAN.fullmatch(amount) if isinstance(amount, str) else None
    if found is None:
        raise Invalid(field, f"must be an amount such as 12 or 12.50, got {amount!r}")
    return int(found[1]) * 100 + int((found[2] or "").ljust(2, "0"))


def typed_cents(field: str, typed: str) -> int:
    """Read an amount in yuan as people type it, with or without its sign. Raises Invalid."""
    return cents(field, unicodedata.normalize("NFKC", typed).strip().removeprefix("¥").strip())
