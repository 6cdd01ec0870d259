"""Recognises SQL statements through which the calls of a shared commit may affect each other."""

import re
from functools import lru_cache

from trypact._database.adapters.sql_text import without_quoted, without_strings

# The first word of a statement that leaves nothing behind but rows, locks and savepoints.
_ORDINARY = re.compile(
    r"(?i)SELECT|INSERT|UPDATE|DELETE|WITH|MERGE|REPLACE|VALUES|COPY|SHOW|SAVEPOINT|RELEASE|ROLLBACK"
)
# The parts of such a statement that set something, identify the transaction, or act at its end.
_LASTING = re.compile(
    r"""\b (?: set_config | txid_current | pg_current_xact_id | pg_notify ) \b
    | @\w+ \s* := | \b INTO \s+ (?: @\w+ | TEMP (?:ORARY)? \b )""",
    re.IGNORECASE | re.VERBOSE,
)
_SORTING = re.compile(r"(?s)\border\s+by\b.*|\bm(?:in|ax)\s*\([^)]*")
_POSITION = re.compile(r"order\s+by\s+\d")
_WORD = re.compile(r"\w+")


@lru_cache(maxsize=256)
def find_lasting_effect(statement: str) -> frozenset[str]:
    """Return the words of an SQL text with which it may affect the rest of its transaction."""
    firsts = filter(None, map(_WORD.search, without_quoted(statement).split(";")))
    unusual = [first[0].upper() for first in firsts if not _ORDINARY.fullmatch(first[0])]
    return frozenset(unusual or _LASTING.findall(without_strings(statement)))


@lru_cache(maxsize=256)
def sorted_by(statement: str) -> frozenset[str]:
    """Return the words of an SQL text's ORDER BY, `min` and `max`, in lower case."""
    text = without_strings(statement).lower()
    parts = _SORTING.findall(text)
    # Django can sort by the position of a selected column.
    is_positional = any(_POSITION.match(part) for part in parts)
    return frozenset(_WORD.findall(text if is_positional else " ".join(parts)))


@lru_cache(maxsize=256)
def words_of(statement: str) -> frozenset[str]:
    """Return the keywords and names of an SQL text, in lower case."""
    return frozenset(_WORD.findall(without_strings(statement).lower()))
