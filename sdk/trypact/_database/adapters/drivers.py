"""Finds the guard's steps for a driver, and imports only the driver that is in use."""

from functools import cache

from sqlalchemy import Dialect

from trypact._database.adapters.guard import Driver


def driver_of(dialect: Dialect) -> Driver:
    """Return the steps for a dialect's driver."""
    return _driver_named(dialect.driver, dialect.is_async)


@cache
def _driver_named(name: str, is_async: bool) -> Driver:
    if name != "psycopg":
        return Driver()
    from trypact._database.adapters.psycopg_driver import ASYNC_PSYCOPG, SYNC_PSYCOPG

    return ASYNC_PSYCOPG if is_async else SYNC_PSYCOPG
