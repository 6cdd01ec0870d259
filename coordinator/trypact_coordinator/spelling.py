"""Finds the name that a misspelt one was meant to be."""

from collections.abc import Iterable

_EDITS_MAX = 2


def closest(text: str, names: Iterable[str]) -> str | None:
    """Return the name that differs least from a text; None if each differs by over two letters."""
    similar = [name for name in names if _is_within(text, name, _EDITS_MAX)]
    return min(similar, key=lambda name: not _is_within(text, name, 1), default=None)


def _is_within(first: str, second: str, edits: int) -> bool:
    """Return whether this many added, removed or replaced letters make two texts equal."""
    if abs(len(first) - len(second)) > edits:
        return False
    while first and first[:1] == second[:1]:
        first, second = first[1:], second[1:]
    rests = (first[1:], second), (first, second[1:]), (first[1:], second[1:])
    return first == second or any(_is_within(*rest, edits - 1) for rest in rests)
