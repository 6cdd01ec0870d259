"""Handlers and the views of their process share the connection pool of Django."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from django.db import connections
from sqlalchemy import make_url
from trypact._call import IncomingCall
from trypact._enums import Kind, Operation
from trypact.errors import FenceUnavailable
from trypact.fence import DjangoFence

from tests.support.calls import run_call
from tests.support.django_stock import add_database
from tests.support.waiting import SECONDS_MAX

pytestmark = pytest.mark.postgres


def test_handler_returns_its_connection_and_names_the_remedy_when_views_hold_the_pool(
    postgres_url: str,
) -> None:
    alias = add_database(make_url(postgres_url))
    connections.databases[alias]["OPTIONS"]["pool"] = {
        "min_size": 1,
        "max_size": 1,
        "timeout": SECONDS_MAX,
    }
    fence, view_connection = DjangoFence(alias), connections[alias]
    call = IncomingCall("x", "b", "fees.charge", Kind.TCC, Operation.TRY)
    try:
        fence.create_tables()
        view_connection.close()
        with ThreadPoolExecutor(1) as handlers:
            handlers.submit(run_call, fence, call, lambda *_: b"").result()

            view_connection.ensure_connection()

            view_connection.pool.timeout = 0.01
            with pytest.raises(FenceUnavailable, match="give the participant a pool of its own"):
                handlers.submit(run_call, fence, call, lambda *_: b"").result()
    finally:
        view_connection.close()
        view_connection.close_pool()
        del connections.databases[alias]
