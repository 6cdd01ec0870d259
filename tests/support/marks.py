"""Moves some cases of a parametrised test to `make soak`."""

from collections.abc import Iterable
from typing import Any

import pytest


def soak_except(values: Iterable[object], *sample: object) -> list[Any]:
    """Return the values of a parameter, of which only the sample runs for each commit.

    Use it for further seeds, sizes and models that take long. The rule of tests/combinations.py
    selects servers and drivers.
    """
    values = list(values)
    assert all(value in values for value in sample), f"{sample} is not a part of {values}"
    return [
        pytest.param(value, marks=() if value in sample else pytest.mark.soak) for value in values
    ]
