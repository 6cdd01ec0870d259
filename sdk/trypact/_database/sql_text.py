"""Recognises SQL statements that end a transaction, write, lock, or read its clock."""

import re
from functools import lru_cache

_CONTROL = r"""COMMIT | START \s+ TRANSACTION
    | ROLLBACK (?! \s+ (?: (?:WORK|TRANSACTION) \s+ )? TO \b )"""
# Statements of SQLite and PostgreSQL that begin or end a transaction.
_ENDS = re.compile(
    rf"\s* ( {_CONTROL} | BEGIN | END | ABORT | PREPARE \s+ TRANSACTION ) \b",
    re.IGNORECASE | re.VERBOSE,
)
# MySQL also commits implicitly before many statements. In MariaDB, BEGIN can start a block.
_ENDS_IN_MYSQL = re.compile(
    rf"""\s* ( {_CONTROL} | BEGIN (?= \s* (?: WORK \s* )? $ )
    | (?: CREATE | DROP ) (?! \s+ (?: OR \s+ REPLACE \s+ )? TEMPORARY \b | \s+ PREPARE \b )
    | ALTER | TRUNCATE | RENAME | LOCK | UNLOCK | GRANT | REVOKE | OPTIMIZE | REPAIR | FLUSH
    | ANALYZE (?= \s+ (?: \w+ \s+ )? TABLES? \b ) | SET \s+ (?:@@|SESSION\s+)? AUTOCOMMIT ) \b""",
    re.IGNORECASE | re.VERBOSE,
)
# Strings, quoted names and comments, in which a semicolon is no separator.
_QUOTED = re.compile(
    r"""\b [Ee] ' (?:[^'\\]|\\.|'')* ' | ' (?:[^']|'')* ' | " [^"]* " | \$(\w*)\$ .*? \$\1\$
    | -- [^\n]* | /\* .*? \*/""",
    re.DOTALL | re.VERBOSE,
)
_QUOTED_IN_MYSQL = re.compile(
    r"""' (?:[^'\\]|\\.)* ' | " (?:[^"\\]|\\.)* " | ` [^`]* ` | (?:--|\#) [^\n]* | /\* .*? \*/""",
    re.DOTALL | re.VERBOSE,
)
# The body of a trigger in SQLite, or of a function in PostgreSQL, whose END is no commit.
_BODY = re.compile(
    r"""\b CREATE \s [\w\s]*? \b (?: TRIGGER | FUNCTION | PROCEDURE ) \b [^;]* \b BEGIN \s+
    (?: ATOMIC (?! \s+ END \b ) | SELECT | INSERT | UPDATE | DELETE | REPLACE | WITH | VALUES ) \b
    .*? ; \s* END \b""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
# In a block of MariaDB, these precede a statement without a semicolon.
_BLOCK_OPENINGS = re.compile(
    r"""^ (?: \s* (?: \w+ \s* : | BEGIN \s+ (?: NOT \s+ ATOMIC \b | (?! WORK \b ) (?= \w ) )
    | (?: IF | ELSEIF | CASE | WHEN ) \b .*? \b THEN \b | (?: WHILE | FOR ) \b .*? \b DO \b
    | DECLARE \s+ \w+ \s+ HANDLER \s+ FOR
        (?: (?: \s+ | \s*,\s* ) (?: SQLSTATE [\w\s]* \? | NOT \s+ FOUND | \w+ \b ) )+? (?! \s* , )
    | (?: ELSE | LOOP | REPEAT ) \b ) )+""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
# After a parenthesis, a verb alone could also be a column or a function.
_WRITE = re.compile(
    r"""\s* (?: INSERT | UPDATE | DELETE | MERGE | REPLACE | TRUNCATE | BEGIN \s+ IMMEDIATE
    | COPY (?! \s* \( ) \b .* \b FROM
    | WITH \b .* [()] \s* (?: (?: INSERT | MERGE | REPLACE ) \s [\w\s]* \b INTO
        | UPDATE \b .* \b SET | DELETE \s [^()]* \b FROM ) ) \b""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
_CALL = re.compile(r"(?i)\s*CALL\b")
_CLOSE_ALL = re.compile(r"(?i)\s*CLOSE\s+ALL\b")
_LOCK = re.compile(
    r"""^ \s* LOCK \b | \b FOR \s+ (?: NO \s+ )? (?: KEY \s+ )? (?: UPDATE | SHARE ) \b
    | \b LOCK \s+ IN \s+ SHARE \b | \b (?: pg_advisory_ (?:xact_)? lock \w* | GET_LOCK ) \s* \(""",
    re.IGNORECASE | re.VERBOSE,
)
# A plain query that keeps other transactions from changing its rows, perhaps only in some tables.
_LOCKING_QUERY = re.compile(
    r"""\s* SELECT \b (?P<query> (?: (?! \b SELECT \b ) . )* )
    \b (?: FOR \s+ (?: (?: NO \s+ KEY \s+ )? UPDATE | SHARE ) | LOCK \s+ IN \s+ SHARE \s+ MODE )
    (?: \s+ OF \s (?P<of> [^()]*? ) )? (?: \s+ NOWAIT | \s+ SKIP \s+ LOCKED )? \s*""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
_WAITS_FOR_UPDATE = re.compile(r"(?is).*\bFOR\s+UPDATE\b(?!.*\b(NOWAIT|SKIP\s+LOCKED)\b)")
_SAVEPOINT = re.compile(
    r"""\s* (?: SAVEPOINT | (ROLLBACK) \s [\w\s]*? \b TO (?: \s+ SAVEPOINT )? ) \s+ ["`]? (\w+)""",
    re.IGNORECASE | re.VERBOSE,
)
# A default of a key may be `now()`, so ON CONFLICT can depend on the clock too.
_CLOCK = re.compile(
    r"(?i)\b(ON\s+CONFLICT|now|current_time(stamp)?|localtime(stamp)?|transaction_timestamp)\b"
)


def without_quoted(statement: str, *, is_mysql: bool = False) -> str:
    """Return an SQL text without its comments, and with `?` for strings and quoted names."""
    quoted = _QUOTED_IN_MYSQL if is_mysql else _QUOTED
    return quoted.sub(lambda found: " " if found[0][0] in "-/#" else "?", statement)


def _split(statement: str, *, is_mysql: bool) -> list[str]:
    """Return the statements that an SQL text runs, without their strings and comments."""
    text = without_quoted(statement, is_mysql=is_mysql)
    if is_mysql:
        return [_BLOCK_OPENINGS.sub("", part) for part in text.split(";")]
    return _BODY.sub("CREATE", text).split(";")


@lru_cache(maxsize=256)
def is_write(statement: str, *, is_mysql: bool = False) -> bool:
    """Whether a statement of an SQL text changes rows, or takes SQLite's write lock."""
    return any(map(_WRITE.match, _split(statement, is_mysql=is_mysql)))


@lru_cache(maxsize=256)
def may_write(statement: str, *, is_mysql: bool = False) -> bool:
    """Whether an SQL text writes, or calls a procedure, whose effect the text does not show."""
    parts = _split(statement, is_mysql=is_mysql)
    return any(_WRITE.match(part) or _CALL.match(part) for part in parts)


@lru_cache(maxsize=256)
def may_lock(statement: str, *, is_mysql: bool = False) -> bool:
    """Whether an SQL text may write, or requests a lock."""
    parts = _split(statement, is_mysql=is_mysql)
    return may_write(statement, is_mysql=is_mysql) or any(map(_LOCK.search, parts))


@lru_cache(maxsize=256)
def locks_result(statement: str, tables: tuple[str, ...]) -> bool:
    """Whether a query certainly locks each row that it returns from these tables."""
    if not (found := _LOCKING_QUERY.fullmatch(statement)):
        return False
    for table in tables:
        # The pattern matches the table itself, but not its name as the qualifier of a column.
        name = re.compile(rf"""(?<!\w){re.escape(table)}(?!["`]?[\w.])""")
        uses = len(name.findall(found["query"]))
        # With OF, another use of the table may have an alias that is not locked.
        if not (uses == 1 and name.search(found["of"]) if found["of"] else uses):
            return False
    return True


@lru_cache(maxsize=256)
def waits_for_update(statement: str) -> bool:
    """Whether a locking query of MySQL takes exclusive locks, and waits for them."""
    return _WAITS_FOR_UPDATE.match(statement) is not None


def find_savepoint(statement: str) -> tuple[str, bool] | None:
    """Return the savepoint that a statement sets or rolls back to, and whether it rolls back."""
    found = _SAVEPOINT.match(statement)
    return (found[2], bool(found[1])) if found else None


@lru_cache(maxsize=256)
def find_transaction_end(statement: str, *, is_mysql: bool = False) -> str | None:
    """Return the words of an SQL text that begin or end a transaction, in upper case.

    The text may have several statements, with semicolons between them.
    """
    pattern = _ENDS_IN_MYSQL if is_mysql else _ENDS
    for part in _split(statement, is_mysql=is_mysql):
        if found := pattern.match(part):
            return found[1].upper()
    return None


@lru_cache(maxsize=256)
def closes_all_cursors(statement: str) -> bool:
    """Whether a statement of an SQL text is PostgreSQL's CLOSE ALL."""
    return any(map(_CLOSE_ALL.match, _split(statement, is_mysql=False)))


@lru_cache(maxsize=256)
def reads_clock(statement: str) -> bool:
    """Whether an SQL text may depend on `now()`, which is constant in PostgreSQL's transactions."""
    return _CLOCK.search(without_quoted(statement)) is not None
