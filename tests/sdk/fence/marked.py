"""Handlers with `shares_commit` in each library, written once as plain functions."""

from collections.abc import Callable
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
from sqlalchemy.orm import Session
from trypact import Call, shares_commit
from trypact._participant.calls import forms as handler_forms
from trypact.fence._sql.shared_commit import in_turn, turns

from tests.sdk.fence.inventory import SHARING_SQLITE, Inventory

PlainHandler = Callable[[Call[Any], Any], object]

# Each store with the object that its handlers receive.
ON_POSTGRES = [
    ("postgresql", "connection"),
    ("postgresql", "session"),
    ("psycopg", "connection"),
    ("asyncpg", "connection"),
    ("asyncpg", "session"),
    ("psycopg, async", "session"),
    ("django postgresql", "connection"),
]
ON_MYSQL = [
    ("mariadb", "connection"),
    ("mariadb", "session"),
    ("mariadb+asyncmy", "session"),
    ("django mariadb", "connection"),
    ("mysql", "session"),
]
ON_SQLITE = [
    (SHARING_SQLITE, "connection"),
    (SHARING_SQLITE, "session"),
    (f"django {SHARING_SQLITE}", "connection"),
]
FORMS = [*ON_POSTGRES, *ON_MYSQL]


def in_forms(forms: list[tuple[str, str]]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("inventory", "handle"), forms, indirect=["inventory"])


def remove_time_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the calls of a batch together, however slow the machine is."""
    for module in (in_turn, handler_forms):
        monkeypatch.setattr(module, "BATCH_MAX_S", 600)
    for module in (turns, handler_forms):
        monkeypatch.setattr(module, "TURN_MAX_MS", 600_000)


def marked(inventory: Inventory, handle: str, function: PlainHandler) -> Any:
    """Return a marked handler in the form that the fence needs. `function` gets a sync handle."""

    def plain(call: Call[Any], handle: Any) -> object:
        return function(call, handle)

    async def awaited(call: Call[Any], handle: Any) -> object:
        return await handle.run_sync(lambda sync: function(call, sync))

    if inventory.fence.is_async:
        awaited.__annotations__["handle"] = AsyncSession if handle == "session" else AsyncConnection
        return shares_commit(awaited)
    if handle == "session":
        plain.__annotations__["handle"] = Session
    return shares_commit(plain)


def run_sql(handle: Any, text: str) -> Any:
    """Run a statement, and return the first value of its result, or the number of changed rows."""
    if isinstance(handle, sa.Connection | Session):
        result: Any = handle.execute(sa.text(text))
        return result.scalar() if result.returns_rows else result.rowcount
    with handle.cursor() as cursor:
        cursor.execute(text)
        return cursor.fetchone()[0] if cursor.description else cursor.rowcount


def savepoint_in(handle: Any) -> Any:
    """Return a context whose exception undoes its writes."""
    if isinstance(handle, sa.Connection | Session):
        return handle.begin_nested()
    if hasattr(handle, "alias"):
        from django.db import transaction

        return transaction.atomic(using=handle.alias)
    return handle.transaction()


def on_commit(handle: Any, hook: Callable[[], object]) -> None:
    """Register a hook that follows the commit, if the handle's library has such hooks."""
    if isinstance(handle, Session):
        sa.event.listen(handle, "after_commit", lambda session: hook())
    elif hasattr(handle, "on_commit"):
        handle.on_commit(hook)


def has_commit_hooks(inventory: Inventory, handle: str) -> bool:
    return handle == "session" or type(inventory.fence).__name__ == "DjangoFence"
