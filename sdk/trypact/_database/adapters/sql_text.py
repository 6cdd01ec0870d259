"""Recognises SQL statements that end a transaction, write, or read its clock."""

import re
from functools import lru_cache

# Statements of SQLite and PostgreSQL that begin or end a transaction.
_TRANSACTION_CONTROL = re.compile(
    r"""(?: \s | -- [^\n]* (?:\n|$) | /\* .*? \*/ | ; )*+
    ( COMMIT | END | ABORT | BEGIN | START \s+ TRANSACTION | PREPARE \s+ TRANSACTION
    | ROLLBACK (?! \s+ (?: (?:WORK|TRANSACTION) \s+ )? TO \b ) ) \b""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
# Other statements before which MySQL commits implicitly.
_IMPLICIT_COMMIT = re.compile(
    r"""(?: \s | -- [^\n]* (?:\n|$) | \# [^\n]* (?:\n|$) | /\* .*? \*/ | ; )*+
    ( (?: CREATE | DROP ) (?! \s+ TEMPORARY \b ) | ALTER | TRUNCATE | RENAME | LOCK | UNLOCK | GRANT
    | REVOKE | ANALYZE | OPTIMIZE | REPAIR | FLUSH | SET \s+ (?:@@|SESSION\s+)? AUTOCOMMIT ) \b""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
# Strings, quoted names and comments, in which a semicolon is no separator.
_QUOTED = re.compile(
    r"""' (?:[^']|'')* ' | " [^"]* " | \$(\w*)\$ .*? \$\1\$ | -- [^\n]* | /\* .*? \*/""",
    re.DOTALL | re.VERBOSE,
)
_WRITE = re.compile(
    r"""(?: ^ \s* | ^ \s* WITH \b .* [()] \s* )
    ( INSERT | UPDATE | DELETE | MERGE | REPLACE (?! \s* \( ) | TRUNCATE | CALL
    | BEGIN \s+ IMMEDIATE | COPY (?! \s* \( ) \b .* \b FROM ) \b""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
# A default of a key may be `now()`, so ON CONFLICT can depend on the clock too.
_CLOCK = re.compile(
    r"(?i)\b(ON\s+CONFLICT|now|current_time(stamp)?|localtime(stamp)?|transaction_timestamp)\b"
)


def without_quoted(statement: str) -> str:
    """Return an SQL text without its comments, and with `?` for strings and quoted names."""
    return _QUOTED.sub(lambda found: " " if found[0][0] in "-/" else "?", statement)


def without_strings(statement: str) -> str:
    """Do the same as `without_quoted`, but keep quoted names."""
    return _QUOTED.sub(lambda it: it[0] if it[0][0] == '"' else without_quoted(it[0]), statement)


@lru_cache(maxsize=256)
def is_write(statement: str) -> bool:
    """Whether a statement of an SQL text changes rows, or takes SQLite's write lock."""
    return any(map(_WRITE.match, without_quoted(statement).split(";")))


@lru_cache(maxsize=256)
def find_transaction_end(statement: str, *, implicit_commits: bool = False) -> str | None:
    """Return the words of an SQL text that begin or end a transaction, in upper case.

    Args:
        statement: one statement, or several with semicolons between them.
        implicit_commits: whether other statements commit too, as in MySQL.
    """
    patterns = (_TRANSACTION_CONTROL, _IMPLICIT_COMMIT)[: 2 if implicit_commits else 1]
    parts = [statement]
    if ";" in statement:
        # PostgreSQL accepts several statements in one text.
        parts += without_quoted(statement).split(";")
    for part in parts:
        for pattern in patterns:
            if found := pattern.match(part):
                return found[1].upper()
    return None


@lru_cache(maxsize=256)
def reads_clock(statement: str) -> bool:
    """Whether an SQL text may depend on `now()`, which is constant in PostgreSQL's transactions."""
    return _CLOCK.search(without_quoted(statement)) is not None
