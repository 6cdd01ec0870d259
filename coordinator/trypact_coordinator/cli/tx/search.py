"""Reads the pages of a search for transactions."""

import sys
from typing import Any

from trypact_coordinator.cli.connection import Remote

_PAGE_SIZE = 500


def search(
    remote: Remote, filter_: str, limit: int = sys.maxsize, *, command_kind: Any = None
) -> tuple[list[Any], int]:
    """Return matching transactions and the coordinator's time.

    Returns `limit` + 1 transactions if more than `limit` match.
    """
    from trypact.v1 import admin_pb2

    from trypact_coordinator.cli.json_output import micros

    admin = remote.admin()
    rows: list[Any] = []
    token, left = "", limit + 1
    while True:
        request = admin_pb2.ListTransactionsRequest(
            page_size=min(left, _PAGE_SIZE),
            page_token=token,
            filter=filter_,
            command_kind=command_kind,
        )
        page = remote.call(admin.ListTransactions, request, "the transactions could not be listed")
        rows += page.transactions
        token, left = page.next_page_token, limit + 1 - len(rows)
        if not token or left <= 0:
            return rows, micros(page, "now")


def quoted(text: str) -> str:
    """Return a value for a filter."""
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escaped}"'
