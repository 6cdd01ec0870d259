"""Gives the tests a database of their own."""

import os
from tempfile import TemporaryDirectory

folder = TemporaryDirectory()
os.environ["ORDERS_DATABASE"] = f"sqlite+aiosqlite:///{folder.name}/orders.db"


def pytest_unconfigure():
    folder.cleanup()
