"""A handler's answer does not count if it has caught a deadlock, a lock timeout or a disconnect."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from django.db import transaction
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session
from trypact._call import Ok, Refused
from trypact._database.errors import causes, is_lock_timeout
from trypact._database.running_handler import running_sessions
from trypact.errors import FenceUnavailable, Refuse

from tests.sdk.fence.old_rows import pending
from tests.sdk.fence.stock import LOCKING, Shop, open_store
from tests.support.calls import run_effect
from tests.support.databases import execute, savepoint
from tests.support.language_services import connect
from tests.support.lock_conflicts import deadlock, locked_row
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.long

ON_SERVERS = [name for name in LOCKING if "sqlite" not in name and name != "psycopg pool"]
# Each with the way in which the handler sends its statements.
LAYERS = [
    *((name, "handle") for name in ON_SERVERS),
    *((name, "session") for name in ("postgresql", "asyncpg", "mariadb", "mysql")),
    *((name, "driver") for name in ("postgresql", "django postgresql")),
]
DUPLICATE = "INSERT INTO stock VALUES ('a', 0, 0, 0)"


@dataclass
class Service:
    """Existing code that logs the error of a statement, and returns False."""

    shop: Shop
    way: str
    url: str

    @property
    def is_postgres(self) -> bool:
        return self.url.startswith("postgresql")

    def attempt(self, handle: Any, statement: str, *, nested: bool = False) -> bool:
        if self.is_postgres:
            execute(handle, "SET LOCAL deadlock_timeout = 20")
        send, nest = self._methods(handle)
        try:
            with nest() if nested else nullcontext():
                send(statement)
        except Exception:
            return False
        return True

    def _methods(self, handle: Any) -> tuple[Callable[[str], Any], Callable[[], Any]]:
        """Return functions that send a statement, and that begin a savepoint."""
        if self.way == "driver":
            driver = getattr(handle.connection, "dbapi_connection", handle.connection)
            return driver.execute, driver.transaction
        if self.way == "session":
            opened = running_sessions().open(self._session_type(handle))  # type: ignore[union-attr]
            session = getattr(opened, "sync_session", opened)
            return lambda statement: session.execute(text(statement)), session.begin_nested

        def nest() -> AbstractContextManager[Any]:
            is_django = hasattr(handle, "alias")
            return transaction.atomic(handle.alias) if is_django else savepoint(handle)

        return lambda statement: execute(handle, statement), nest

    def _session_type(self, handle: Any) -> type:
        return AsyncSession if handle.dialect.is_async else Session

    def handler(
        self, statement: str, otherwise: object = Refuse("out_of_stock"), *, nested: bool = False
    ) -> Callable[[Any], Any]:
        """Return a handler that reserves, or ends with `otherwise` if the statement has failed."""

        def reserve(handle: Any) -> Any:
            if self.attempt(handle, statement, nested=nested):
                self.shop.store.change(handle, sellable=-2, frozen=2)
                return b"reserved"
            if isinstance(otherwise, Exception):
                raise type(otherwise)(*otherwise.args)
            return otherwise

        return reserve


@pytest.fixture(params=LAYERS, ids=", ".join)
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Service]:
    name, way = request.param
    shop = Shop(open_store(name, request, tmp_path))
    url = shop.store.observer.url  # type: ignore[attr-defined]
    yield Service(shop, way, url.set(drivername=url.get_backend_name()).render_as_string(False))
    shop.close()


def test_fence_repeats_a_handler_that_has_caught_a_transient_error(service: Service) -> None:
    """The checks share one test, because most of its time is the setup of the database."""
    timeouts = (lock_timeout, statement_timeout)
    for check in (deadlocks, completer, *timeouts, lost_connection, raised_codes, refusals):
        with connect(service.url) as run:
            run("UPDATE stock SET sellable = 10, frozen = 0 WHERE sku = 'a'")
            run("DELETE FROM trypact_fence")
        check(service, service.shop)


def deadlocks(service: Service, shop: Shop) -> None:
    endings = [
        (Refuse("out_of_stock"), False),
        (Refuse("out_of_stock"), True),
        (b"nothing reserved", True),
        (RuntimeError("not reserved"), False),
    ]
    for number, (otherwise, nested) in enumerate(endings):
        with deadlock(service.url, "b") as statement:
            handler = service.handler(statement, otherwise, nested=nested)
            assert shop.run("try", handler, xid=f"x{number}") == Ok(b"reserved"), otherwise
    assert shop.stock == (2, 8, 0)


def completer(service: Service, shop: Shop) -> None:
    shop.run("try", pending, no_cancel=True)
    with deadlock(service.url, "b") as statement:
        effect = service.handler(statement, nested=True)
        assert run_effect(shop.fence, "x", "b", "try", effect) == Ok(b"reserved")
    assert shop.stock == (8, 2, 0)


def lock_timeout(service: Service, shop: Shop) -> None:
    with locked_row(service.url, "b") as statement:
        with pytest.raises(FenceUnavailable) as raised:
            shop.run("try", service.handler(statement, nested=True), lock_wait_ms=20)
        assert any(map(is_lock_timeout, causes(raised.value)))
        assert shop.status is None

        # The handler has requested this error.
        answer = shop.run("try", service.handler(f"{statement} NOWAIT", Refuse("busy")))
        assert answer == Refused("busy")


def statement_timeout(service: Service, shop: Shop) -> None:
    def reserve(handle: Any) -> Any:
        if service.is_postgres:
            execute(handle, "SET LOCAL statement_timeout = 100")
        return service.handler(limited)(handle)

    with locked_row(service.url, "b") as statement:
        # MariaDB reads the first comment, and MySQL the second.
        limited = statement.replace(
            "SELECT",
            "/*M! SET STATEMENT max_statement_time = 0.02 FOR */ "
            "SELECT /*+ MAX_EXECUTION_TIME(20) */",
        )
        with pytest.raises(FenceUnavailable, match=r"statement.(execution )?time"):
            shop.run("try", reserve)
    assert shop.status is None


def lost_connection(service: Service, shop: Shop) -> None:
    terminate = "SELECT pg_terminate_backend(pg_backend_pid())"
    with pytest.raises(FenceUnavailable):
        shop.run(
            "try", service.handler(terminate if service.is_postgres else "KILL CONNECTION_ID()")
        )
    assert shop.status is None


def raised_codes(service: Service, shop: Shop) -> None:
    failures = (
        "DO 'BEGIN RAISE serialization_failure; END'",
        # A lock timeout can have the same error as this cancellation.
        f"SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep({SECONDS_MAX})",
    )
    for failure in failures if service.is_postgres else ():
        with pytest.raises(FenceUnavailable):
            shop.run("try", service.handler(failure, nested=True))
        assert shop.status is None


def refusals(service: Service, shop: Shop) -> None:
    for statement in (DUPLICATE, "UPDATE stock SET sellable = -1 WHERE sku = 'a'"):
        for nested in (False, True):
            handler = service.handler(statement, nested=nested)
            xid = f"{statement[:6]}-{nested}"
            assert shop.run("try", handler, xid=xid) == Refused("out_of_stock")
    assert shop.run("try", service.handler(DUPLICATE, b"exists", nested=True)) == Ok(b"exists")
