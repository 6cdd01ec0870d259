"""Finds the DB-API driver below SQLAlchemy or Django, and imports only the one that is in use."""

from functools import cache

from trypact._database.connection import Driver
from trypact._drivers.plain_driver import PlainDriver
lazy from trypact._drivers.psycopg.driver import ASYNC_PSYCOPG, SYNC_PSYCOPG


@cache
def driver_named(name: str, is_async: bool) -> Driver:
    """Return the driver for these attributes of a dialect: `driver` and `is_async`."""
    if name != "psycopg":
        return PlainDriver()
    return ASYNC_PSYCOPG if is_async else SYNC_PSYCOPG
