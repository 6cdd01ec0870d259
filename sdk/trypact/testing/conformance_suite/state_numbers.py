"""Reads the numbers in a business state, whose format only the user's probe knows."""

import re
from decimal import Decimal
from typing import Any, TypeAlias

# The index of a word from the start of the state, or from its end if it is negative. Rows that a
# handler inserts shift only one of the two. None stands for the number of words.
Position: TypeAlias = int | None

_WORD = re.compile(r"[\w.+-]+")
_NUMBER = re.compile(r"-?\d+(\.\d+)?([Ee][+-]?\d{1,2})?")
_ESCAPED_SPACE = re.compile(r"\\[nrt]")


def changes(before: Any, after: Any) -> dict[Position, Decimal]:
    """Return by how much each number differs between two states."""
    old = _numbers(before)
    return {at: number - old[at] for at, number in _numbers(after).items() if at in old}


def _numbers(state: Any) -> dict[Position, Decimal]:
    words = _WORD.findall(_ESCAPED_SPACE.sub(" ", repr(state)))
    numbers: dict[Position, Decimal] = {None: Decimal(len(words))}
    for index, word in enumerate(words):
        if _NUMBER.fullmatch(word):
            numbers[index] = numbers[index - len(words)] = Decimal(word)
    return numbers
