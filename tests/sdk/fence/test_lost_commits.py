"""A connection that is lost at COMMIT, before or after the server has executed it."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from trypact._call import Ok
from trypact._enums import Operation
from trypact.errors import FenceUnavailable

from tests.sdk.fence.stock import DJANGO, MYSQL_FAMILY, Shop, open_store, server_of
from tests.support.servers.proxy import Cut
from tests.support.servers.proxy_thread import ProxyThread

pytestmark = pytest.mark.long

TRY, CONFIRM, CANCEL, DELIVER = Operation
MYSQL = tuple(name for name in MYSQL_FAMILY if name not in DJANGO)
SERVED = ("postgresql", *MYSQL, "asyncpg", "psycopg, async", "psycopg", "psycopg pool")


def ending(name: str) -> bytes:
    """The bytes that identify a COMMIT in the driver's protocol."""
    if name in MYSQL:
        # The whole command, since SET AUTOCOMMIT contains the word too.
        return b"\x03COMMIT"
    return b"EXEC" if name == "redis" else b"COMMIT"


@pytest.fixture
def proxy(request: pytest.FixtureRequest, name: str) -> Iterator[ProxyThread]:
    """A proxy in front of the server of the store `name`."""
    server = "redis" if name == "redis" else server_of(name)
    proxy = ProxyThread(request.getfixturevalue(f"{server}_server").port)
    yield proxy
    proxy.close()


@pytest.fixture
def shop(
    request: pytest.FixtureRequest, name: str, proxy: ProxyThread, tmp_path: Path
) -> Iterator[Shop]:
    shop = Shop(open_store(name, request, tmp_path, proxy.proxy.url))
    yield shop
    shop.close()


@pytest.mark.parametrize("name", SERVED)
@pytest.mark.parametrize("operation", ["try", "confirm", "cancel"])
def test_fence_returns_stored_answer_after_lost_commit_reply(
    shop: Shop, proxy: ProxyThread, name: str, operation: str
) -> None:
    if operation != "try":
        shop.run("try")
    proxy.cut(ending(name), Cut.REPLY)

    with pytest.raises(FenceUnavailable, match="may or may not have been committed"):
        shop.run(operation)
    assert proxy.proxy.cuts == 1
    assert isinstance(shop.run(operation), Ok)
    assert shop.ran.count(Operation(operation)) == 1
    assert shop.stock == {"try": (8, 2, 0), "confirm": (8, 0, 2), "cancel": (10, 0, 0)}[operation]


@pytest.mark.parametrize("name", SERVED)
def test_fence_runs_handler_again_after_lost_commit_request(
    shop: Shop, proxy: ProxyThread, name: str
) -> None:
    proxy.cut(ending(name), Cut.REQUEST)

    with pytest.raises(FenceUnavailable, match="may or may not have been committed"):
        shop.run("try")
    # The row stays locked until the server notices the lost connection.
    proxy.close_connections()
    assert shop.run("try") == Ok(b"result of run 2")
    assert shop.ran == [TRY, TRY]
    assert shop.stock == (8, 2, 0)


@pytest.mark.parametrize("name", ["redis"])
@pytest.mark.parametrize(("cut", "runs"), [(Cut.REPLY, 1), (Cut.REQUEST, 2)])
def test_redis_fence_checks_row_after_lost_exec(
    shop: Shop, proxy: ProxyThread, name: str, cut: Cut, runs: int
) -> None:
    proxy.cut(ending(name), cut)

    assert shop.run("try") == Ok(b"result of run %d" % runs)
    assert proxy.proxy.cuts == 1
    assert len(shop.ran) == runs
    assert shop.stock == (8, 2, 0)
