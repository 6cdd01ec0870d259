"""Reads the numbers in a business state, whose format only the user's probe knows."""

import re
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Any

# The index of a word from the start of the state, or from its end if it is negative. Rows that a
# handler inserts shift only one of the two. None stands for the number of words.
type Position = int | None

# The decimal places to which changes are compared, because a probe may read floats.
_PLACES = 6
_WORD = re.compile(r"[\w.+-]+")
_NUMBER = re.compile(r"-?\d+(\.\d+)?([Ee][+-]?\d{1,2})?")
_ESCAPED_SPACE = re.compile(r"\\[nrt]")


def changes(before: Any, after: Any) -> dict[Position, Decimal]:
    """Return by how much each number differs between two states."""
    old = _numbers(before)
    return {at: number - old[at] for at, number in _numbers(after).items() if at in old}


def rounded_changes(before: Any, after: Any) -> dict[Position, Decimal]:
    """Return by how much each number differs between two states, without the errors of floats."""
    scale = 10**_PLACES
    return {at: Decimal(round(by * scale)) / scale for at, by in changes(before, after).items()}


def common_steps[KeyT](changes_of_calls: Sequence[Mapping[KeyT, Decimal]]) -> dict[KeyT, Decimal]:
    """Return the numbers that each of several calls has changed by the same step."""
    first, *others = changes_of_calls
    return {
        at: step
        for at, step in first.items()
        if step and all(change.get(at) == step for change in others)
    }


def _words(state: Any) -> list[str]:
    return _WORD.findall(_ESCAPED_SPACE.sub(" ", repr(state)))


def _numbers(state: Any) -> dict[Position, Decimal]:
    words = _words(state)
    numbers: dict[Position, Decimal] = {None: Decimal(len(words))}
    for index, word in enumerate(words):
        if _NUMBER.fullmatch(word):
            numbers[index] = numbers[index - len(words)] = Decimal(word)
    return numbers
