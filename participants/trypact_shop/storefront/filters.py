"""Formats values for the templates."""

import re
from collections.abc import Callable, Mapping
from datetime import UTC, datetime
from pathlib import Path
from types import MappingProxyType
from typing import Any

from trypact_shop.contracts.amounts import yuan
from trypact_shop.contracts.order import full_address

_PICTURES = {path.stem for path in (Path(__file__).parent / "static/goods").iterdir()}
_SKU = re.compile(r"\bsku (\d+)")
_FIELD = re.compile(r"^[a-z_.]+(?=: )")
# The labels of the fields that have another name in the services.
_LABELS = {"express_company": "carrier", "mobile": "phone number"}
# Messages of the services, and their wording on the pages.
_WORDINGS: dict[str, Callable[[re.Match[str]], str]] = {
    r"(\w+): 0 characters; .*": lambda found: (
        f"Enter the {_LABELS.get(found[1], found[1]).replace('_', ' ')}"
    ),
    r"extra: (.*) is missing; .*": lambda found: f"Enter the {found[1].lower()}",
    r"lines: (.*); allowed: one order for each": lambda found: f"{found[1]}. Deselect one of them",
    r"[^:]+: (.* is out of range); allowed: (.*)": lambda found: f"{found[1]}. Enter {found[2]}",
    r"(order|return) \d+ is ([A-Z_]+)(?:[;,] .*)?": lambda found: (
        f"This step is not possible, because the {found[1]} has the status"
        f" “{found[2].lower().replace('_', ' ')}”"
    ),
}


def user_message(message: str) -> str:
    """Reword a known message of a service for users; return other texts unchanged."""
    for pattern, wording in _WORDINGS.items():
        if found := re.fullmatch(pattern, message):
            return wording(found)
    return message


def sentence(text: str) -> str:
    """Write a text with a capital letter and a full stop, and the field before a colon in words."""
    text = _FIELD.sub(lambda name: re.sub(r"[_.]", " ", name[0].removesuffix("_cents")), text)
    return f"{text[:1].upper()}{text[1:].removesuffix('.')}."


def money(cents: int) -> str:
    """Format an amount: 1234 cents are ¥12.34."""
    return f"{'−' if cents < 0 else ''}¥{abs(cents) // 100:,}.{abs(cents) % 100:02d}"


def status(message: Any, field: str = "status") -> str:
    """Return the status of an order, or another enumeration field, in lower case: "paid"."""
    values = message.DESCRIPTOR.fields_by_name[field].enum_type.values_by_number
    prefix = values[0].name.removesuffix("UNSPECIFIED")
    return str(values[getattr(message, field)].name).removeprefix(prefix).lower()


def reason_text(refusal: Any, goods: Mapping[int, Any] = MappingProxyType({})) -> str:
    """Return the text of a refusal, with the names of goods."""

    def name(sku: re.Match[str]) -> str:
        sku_id = int(sku[1])
        return str(goods[sku_id].name) if sku_id in goods else sku[0]

    return _SKU.sub(name, user_message(refusal.text or refusal.reason))


def delivery(order: Any) -> str:
    """Return the kind of delivery of an order: "parcel" for goods from the stock."""
    return status(order.business, "delivery") if order.HasField("business") else "parcel"


def time_text(seconds: int) -> str:
    """Format a time in seconds since 1970."""
    return f"{datetime.fromtimestamp(seconds, UTC):%-d %b %Y, %H:%M} UTC"


def picture(image: str) -> str:
    """Return the path of a picture of goods."""
    return f"/static/goods/{image if image in _PICTURES else 'parcel'}.svg"


FILTERS: dict[str, Callable[..., str]] = {
    "address": full_address,
    "delivery": delivery,
    "money": money,
    "picture": picture,
    "user_message": user_message,
    "reason": reason_text,
    "sentence": sentence,
    "status": status,
    "time": time_text,
    "yuan": yuan,
}
