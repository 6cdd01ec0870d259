"""Reads the numbers in a business state, whose format only the user's probe knows."""

import re
from collections import Counter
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


def added_words(before: Any, after: Any) -> Counter[str]:
    """Return how many times more the second state has each word that is not a number."""
    counts = Counter(word for word in _words(after) if not _NUMBER.fullmatch(word))
    counts.subtract(word for word in _words(before) if not _NUMBER.fullmatch(word))
    return counts


def _words(state: Any) -> list[str]:
    return _WORD.findall(_ESCAPED_SPACE.sub(" ", repr(state)))


def _numbers(state: Any) -> dict[Position, Decimal]:
    words = _words(state)
    numbers: dict[Position, Decimal] = {None: Decimal(len(words))}
    for index, word in enumerate(words):
        if _NUMBER.fullmatch(word):
            numbers[index] = numbers[index - len(words)] = Decimal(word)
    return numbers
