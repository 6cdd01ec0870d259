"""Handlers and constants for the tests that inspect and delete the rows of a fence."""

from typing import Any

import pytest
from trypact._call import PENDING
from trypact.errors import Refuse


def on(*names: str) -> pytest.MarkDecorator:
    stores = [pytest.param((name, "individually"), id=name) for name in names]
    return pytest.mark.parametrize("shop", stores, indirect=True)


HOUR_US = 3_600_000_000


def pending(handle: Any) -> Any:
    return PENDING


def done(handle: Any) -> bytes:
    return b"done"


def refuse(handle: Any) -> bytes:
    raise Refuse("no")
