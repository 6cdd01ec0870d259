"""Translates a Query into SQL conditions, and reads and writes page cursors.

Results are sorted from the newest to the oldest. A cursor is the key of a page's last row, so every
page costs the same, and inserted or deleted rows do not shift the next one.

Closed transactions with the same name, participants and state form a group, and one index lists
each group by time. A search for any of the three visits one row of each group, and then reads the
newest rows of the groups that match. An index for each of them would cost more in every write, and
could not sort the transactions of a participant.
"""

import re
from enum import Enum
from typing import Any

import msgspec

from trypact_coordinator.core.errors import InvalidArgument
from trypact_coordinator.core.transaction import State, Transaction
from trypact_coordinator.journal.row import label_of, labels_of, participants_of, without_nul
from trypact_coordinator.ports import Query

_CURSOR = re.compile(r"(\d{1,18}):([!-~]{1,128})")
# With more groups, for example because names contain ids, a search reads the newest rows instead.
GROUPS_MAX = 2_000


def write_cursor(created_at: int, xid: str) -> str:
    """Return the cursor for the page after this row."""
    return f"{created_at}:{xid}"


def read_cursor(cursor: str) -> tuple[int, str]:
    """Return the (created_at, xid) in a cursor. Raises InvalidArgument."""
    found = _CURSOR.fullmatch(cursor)
    if found is None:
        raise InvalidArgument("page_token", "is invalid", "a next_page_token, or empty")
    return int(found[1]), found[2]


class IndexHint(Enum):
    """The index that leaves the fewest rows to read."""

    GROUPS = "groups"
    OPEN = "open"
    DUE = "due"
    STUCK = "stuck"
    PAUSED = "paused"
    LABEL = "labels"
    XID = "xid"


class Dialect(msgspec.Struct, frozen=True):
    """SQL fragments in which the databases differ."""

    # The placeholder of a named parameter.
    parameter: str
    has_label: str
    # The xid is {text}, or a label is in {text_labels}, a JSON array.
    has_text: str
    has_participant: str
    # This coordinator drives the transaction.
    is_held: str


class SqlFilter(msgspec.Struct, frozen=True):
    """A Query as a WHERE clause."""

    conditions: str
    # Those that hold for all transactions of a group or for none, and the one on the name alone.
    group_conditions: str
    name_condition: str
    parameters: dict[str, Any]
    index_hint: IndexHint


_UNSETTLED_STATES = frozenset({State.TRYING, State.CONFIRMING, State.CANCELLING})


def to_sql(query: Query, cursor: str, dialect: Dialect) -> SqlFilter:
    """Return the conditions for one page. Raises InvalidArgument for an invalid cursor."""
    conditions: list[str] = []
    parameters: dict[str, Any] = {"with_open": query.open is not False}

    def add(condition: str, **values: Any) -> None:
        placeholders = {name: dialect.parameter.format(name) for name in values}
        conditions.append(condition.format(**placeholders))
        parameters.update(values)

    is_open = query.open or query.state in _UNSETTLED_STATES or query.due_before is not None
    if query.name:
        add("name = {name}", name=without_nul(query.name))
    of_name = _all(conditions)
    if query.state is not None:
        add("state = {state}", state=query.state.value)
    if query.participant:
        add(dialect.has_participant, participant=query.participant)
    of_group = _all(conditions)
    parameters["groups_max"] = GROUPS_MAX if conditions else 0
    if query.label is not None:
        add(dialect.has_label, label=label_of(*query.label))
    if query.text:
        labels = msgspec.json.encode(_text_labels(query)).decode()
        add(dialect.has_text, text=without_nul(query.text), text_labels=labels)
    for column, is_set in (("stuck", query.stuck), ("paused", query.paused)):
        if is_set is not None:
            add(column if is_set else f"NOT {column}")
    if is_open:
        add("due_at IS NOT NULL")
    if query.open is False:
        # Not `due_at IS NULL`, whose index the planner could prefer to that of the groups.
        add("closed_group IS NOT NULL")
    if query.held:
        add(dialect.is_held)
    if query.created_before is not None:
        add("created_at < {created_before}", created_before=query.created_before)
    if query.created_after is not None:
        add("created_at > {created_after}", created_after=query.created_after)
    if query.due_before is not None:
        add("due_at < {due_before}", due_before=query.due_before)
    if cursor:
        created_at, xid = read_cursor(cursor)
        add(
            "(created_at, xid) < ({last_created_at}, {last_xid})",
            last_created_at=created_at,
            last_xid=xid,
        )
    return SqlFilter(
        _all(conditions), of_group, of_name, parameters, _index_hint(query, is_open=is_open)
    )


def _all(conditions: list[str]) -> str:
    return " AND ".join(conditions) or "true"


def _index_hint(query: Query, *, is_open: bool) -> IndexHint:
    if query.label is not None:
        return IndexHint.LABEL
    if query.text:
        return IndexHint.XID
    if query.stuck:
        return IndexHint.STUCK
    if query.paused:
        return IndexHint.PAUSED
    if query.due_before is not None:
        return IndexHint.DUE
    return IndexHint.OPEN if is_open else IndexHint.GROUPS


def _text_labels(query: Query) -> list[str]:
    return [label_of(key, query.text) for key in query.text_labels]


def matches(tx: Transaction, query: Query) -> bool:
    """Return whether a transaction matches a query; for the memory journal."""
    return (
        (query.state is None or tx.state is query.state)
        and (not query.name or tx.spec.name == query.name)
        and (query.label is None or label_of(*query.label) in labels_of(tx))
        and (not query.text or _has_text(tx, query))
        and (not query.participant or query.participant in participants_of(tx))
        and (query.stuck is None or tx.stuck == query.stuck)
        and (query.paused is None or tx.paused == query.paused)
        and (query.open is None or (tx.due_at is not None) == query.open)
        and (query.created_before is None or tx.created_at < query.created_before)
        and (query.created_after is None or tx.created_at > query.created_after)
        and (query.due_before is None or (tx.due_at is not None and tx.due_at < query.due_before))
    )


def _has_text(tx: Transaction, query: Query) -> bool:
    return tx.xid == query.text or not set(_text_labels(query)).isdisjoint(labels_of(tx))
