"""Translates the text of the search field into filters of the admin API."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass

# Terms with these keys are filters of the admin API. All other keys are labels.
FILTER_KEYS = frozenset(
    {
        "state",
        "name",
        "participant",
        "initiator",
        "stuck",
        "cause",
        "paused",
        "open",
        "scheduled",
        "closed",
        "older_than",
        "newer_than",
    }
)
_TERM = re.compile(r'(?P<key>[\w.-]+)[=:](?P<value>"[^"]*"|\S+)|(?P<word>\S+)')


@dataclass(frozen=True)
class Term:
    """A part of a search, and the search without it."""

    text: str
    without: str


@dataclass(frozen=True)
class Search:
    """A search in the text's own order.

    `customer=c-112 17` has the filter `label."customer"="c-112" AND text="17"`.
    """

    terms: tuple[Term, ...]
    filters: tuple[str, ...]
    # The words without a key, separated by spaces.
    words: str

    def alternatives(self) -> list[str]:
        """Return filters to try in this order, until one finds transactions.

        `order 17` can be the value of a label, or the label `order` with the value `17`.
        """
        if not self.words:
            return [" AND ".join(self.filters)]
        found = [f"text={quoted(self.words)}"]
        key, _, value = self.words.partition(" ")
        if value:
            found.append(f"label.{quoted(key)}={quoted(value)}")
        return [" AND ".join([*self.filters, term]) for term in found]

    def labels_among(self, found: Iterable[Mapping[str, str]]) -> list[tuple[str, str]]:
        """Return the keys and values that the search names, among the labels of its results."""
        return sorted(
            {
                (key, value)
                for labels in found
                for key, value in labels.items()
                if (self.words and self.words in (value, f"{key} {value}"))
                or f"label.{quoted(key)}={quoted(value)}" in self.filters
            }
        )


def parse_search(text: str) -> Search:
    """Parse terms `key=value`, `key:value` and words. Values with spaces can be quoted."""
    terms, filters, words = [], [], []
    for match in _TERM.finditer(text):
        key, value = match["key"], match["value"]
        without = " ".join((text[: match.start()] + text[match.end() :]).split())
        terms.append(Term(match[0].replace('"', ""), without))
        if key is None:
            words.append(match["word"])
        elif key in FILTER_KEYS:
            filters.append(f"{key}={quoted(value)}")
        else:
            filters.append(f"label.{quoted(key)}={quoted(value)}")
    return Search(tuple(terms), tuple(filters), " ".join(words))


def quoted(text: str) -> str:
    """Return a value for a filter."""
    escaped = text.strip('"').replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
