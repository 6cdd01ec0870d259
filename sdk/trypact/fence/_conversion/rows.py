"""Reads a fence row of 0.9.0 in Python, for SQLite, Redis and MongoDB.

That release had no details. It stored them as phrases in `reason`, which U+001F and the generated
values could follow, and as the texts "failed" and "null" in `result`. The generated values of an
external Try without a Cancel were the result of a second row, which is called a side row here.
The result of a reservation followed a header with its expiry.
"""

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from trypact._call import CounterRecord, Expiry, Refused
from trypact._enums import Kind
from trypact.errors import ParticipantError
from trypact.fence._columns import RowColumns, encode_row
from trypact.fence._rules import DONE_STATUS, FINISHED, PENDING_STATUS, Key, Row, Status

# Precedes the generated values in a reason, and begins the branch id of a side row.
_SEPARATOR = "\x1f"
_RUNS_AGAIN = re.compile(r"runs again(?: ([0-9]{1,9}))?")
# Eight bytes follow: the expiry in microseconds, whose first bit marks the coordinator's clock.
EXPIRY_HEADER = b"\xff\x00trypact-expires"


def unconverted_row(xid: str) -> ParticipantError:
    """Return the error for a row of 0.9.0 in Redis or MongoDB."""
    return ParticipantError(
        f"trypact 0.9.0 or earlier has written a fence row of transaction {xid}; stop the "
        "instances of that release, and call the fence's `convert_rows()`"
    )


def batches(
    read_page: Callable[[str], tuple[Sequence[Mapping[str, Any]], str]],
) -> Iterator[tuple[list[Key], list[Key]]]:
    """Yield the keys of rows to convert, and those of side rows to delete then.

    Each row of Redis and MongoDB must be rewritten, which takes too long for a stop. So the first
    pass converts only the first page, which `create_tables` checks, and the unfinished rows. New
    instances can then serve their branches during the second pass.

    Args:
        read_page: returns the rows after a cursor and the next cursor, which is "" at both ends.
    """
    for is_last_pass in (False, True):
        cursor = ""
        while True:
            takes_all = is_last_pass or not cursor
            page, cursor = read_page(cursor)
            keys = {
                (row["xid"], row["branch_id"])
                for row in page
                if "kind" in row and (takes_all or row["status"] not in FINISHED)
            }
            side_rows = {key for key in keys if key[1].startswith(_SEPARATOR)}
            yield list(keys - side_rows), list(side_rows) if is_last_pass else []
            if not cursor:
                break


def converted(former: Mapping[str, Any], result_of: Callable[[Key], bytes]) -> RowColumns:
    """Return the columns for a row of 0.9.0.

    Args:
        former: its columns by their former names.
        result_of: returns the result of another row, or no bytes if that row is missing.
    """
    row = Row(former["action"], former["kind"], Status(former["status"]), bytes(former["result"]))
    if row.status is Status.REFUSED:
        return encode_row(_refused(row, former["reason"]))
    phrase, _, generated = former["reason"].partition(_SEPARATOR)
    row = _with_phrase(_without_header(row), phrase)
    if row.no_cancel and not generated:
        digest = hashlib.sha256(former["branch_id"].encode()).hexdigest()[:32]
        generated = result_of((former["xid"], _SEPARATOR + digest)).decode()
    return encode_row(row if row.status in FINISHED else row._replace(generated=generated))


def _refused(row: Row, reason: str) -> Row:
    run_number = _run_of(reason) if row.kind in (Kind.MESSAGE, Kind.NOTICE) else 1
    refusal = Refused(reason if run_number == 1 else "", row.result == b"failed")
    return row._replace(result=b"", refusal=refusal, run_number=run_number)


def _without_header(row: Row) -> Row:
    if not row.result.startswith(EXPIRY_HEADER):
        return row
    rest = row.result.removeprefix(EXPIRY_HEADER)
    clock, at_us = divmod(int.from_bytes(rest[:8]), 2**63)
    expiry = Expiry(at_us, bool(clock)) if row.status is Status.TRIED else None
    return row._replace(result=rest[8:], expiry=expiry)


def _with_phrase(row: Row, phrase: str) -> Row:
    """Add the fact of a phrase to a row, unless an earlier status has left that phrase behind."""
    label, _, rest = phrase.partition(": ")
    if label == "skipped" and row.status in DONE_STATUS.values():
        return row._replace(skipped_from=rest)
    if phrase.startswith("running in ") and row.status in PENDING_STATUS.values():
        return row._replace(is_running=True)
    if label == "effect" and row.status is Status.TRIED:
        return row._replace(effect=CounterRecord(*rest.split(" ", 1)))
    if row.status is not Status.TRY_PENDING:
        return row if row.status in FINISHED else row._replace(run_number=_run_of(phrase))
    if label in ("refused", "failed"):
        return row._replace(declined=Refused(rest, label == "failed"))
    if phrase == "no cancel":
        provisional = b"" if row.result == b"null" else row.result
        return row._replace(result=provisional, no_cancel=True, is_repeated=bool(row.result))
    return row._replace(is_repeated=phrase == "repeated")


def _run_of(phrase: str) -> int:
    found = _RUNS_AGAIN.fullmatch(phrase)
    return int(found[1] or 2) if found else 1
