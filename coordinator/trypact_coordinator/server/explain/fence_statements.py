"""Builds the SQL with which an operator records a correction by hand in a fence.

The coordinator knows neither the participant's kind of database nor, in most cases, whether the
branch has a row. The statements are therefore valid on PostgreSQL, MySQL, MariaDB and SQLite, with
and without a row.
"""

# ruff: noqa: S608 (the statements are printed, so they can have no parameters)

from trypact_coordinator.core.transaction import Branch, FenceStatus

# No literal for bytes is valid in all databases, and SQLite would store '' as a text, which the
# fence cannot read. The row with the fence's id has an empty result of the right type.
_NO_BYTES = "coalesce((SELECT result FROM trypact_fence WHERE xid = ''), '')"
# For each final status, the statuses of a row whose last operation has had no effect yet. Any other
# status shows an effect that the operator must examine first: the opposite one, or one in progress.
_FORMER = {
    FenceStatus.CONFIRMED: (FenceStatus.TRIED,),
    FenceStatus.CANCELLED: (FenceStatus.TRIED,),
    FenceStatus.TRIED: (FenceStatus.REFUSED,),
    FenceStatus.DELIVERED: (FenceStatus.REFUSED,),
}


def set_status(
    xid: str, branch: Branch, status: FenceStatus, now: int, former: FenceStatus | None = None
) -> str:
    """Return a SELECT of a branch's row, and an UPDATE and an INSERT that change at most one row.

    Args:
        xid: of the branch's transaction.
        branch: the branch whose row gets the status.
        status: the final status.
        now: in microseconds. Without a new `updated_at`, cleanup would delete an old row at once.
        former: the only status that the UPDATE replaces, if the operator has been told about it.
    """
    spec = branch.spec
    key = _key(xid, branch)
    replaced = ", ".join(f"'{each.name}'" for each in ((former,) if former else _FORMER[status]))
    return (
        "SELECT action, status FROM trypact_fence\n"
        f"WHERE {key};\n"
        "UPDATE trypact_fence\n"
        f"SET status = '{status.name}', reason = '', updated_at = {now}\n"
        f"WHERE {key}\n"
        f"  AND action = {_literal(spec.action)}\n"
        f"  AND status IN ({replaced});\n"
        "INSERT INTO trypact_fence (xid, branch_id, action, kind, status,\n"
        "  result, reason, created_at, updated_at, not_after)\n"
        f"SELECT {_literal(xid)},\n"
        f"  {_literal(spec.id)}, {_literal(spec.action)},\n"
        f"  '{spec.kind.name.lower()}', '{status.name}',\n"
        f"  {_NO_BYTES}, '',\n"
        f"  {now}, {now}, 0\n"
        "FROM (SELECT count(*) AS found FROM trypact_fence\n"
        f"  WHERE {key}) AS existing\n"
        "WHERE found = 0;"
    )


def keep_row(xid: str, branch: Branch, now: int) -> str:
    """Return an UPDATE that protects a row with the right status from the next cleanup."""
    return f"UPDATE trypact_fence SET updated_at = {now}\nWHERE {_key(xid, branch)};"


def _key(xid: str, branch: Branch) -> str:
    return f"xid = {_literal(xid)}\n  AND branch_id = {_literal(branch.spec.id)}"


def _literal(text: str) -> str:
    """Return an expression for a text, whether or not the database has backslash escapes."""
    quoted = "'" + text.replace("'", "''").replace("\\", "\\\\") + "'"
    if "\\" not in text:
        return quoted
    # MySQL reads a doubled backslash as one, so that REPLACE changes nothing. The other databases
    # read two, of which REPLACE keeps one.
    return rf"REPLACE({quoted}, '\\', SUBSTR('\\', 1, 1))"
