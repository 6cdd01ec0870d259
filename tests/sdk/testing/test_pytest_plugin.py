"""The pytest plugin, loaded by pytest in another process."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.processes

TESTS = """
import pytest, trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

@pytest.fixture
def shop(tmp_path):
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "shop.db"))
    fence.create_tables()
    shop = trypact.Participant("shop", fence=fence)
    shop.message("notify")(lambda call, connection: None)
    return shop

@pytest.mark.asyncio
async def test_that_passes(trypact_env, shop):
    async with trypact_env(shop) as env:
        await env.execute("fine", [trypact.message("shop.notify")])

@pytest.mark.asyncio
async def test_that_fails(trypact_env, shop):
    async with trypact_env(shop, seed=3) as env:
        await env.execute("broken", [trypact.message("shop.notify")], xid="order-7")
        await env.run_until_idle()
        assert False
"""


SHARED_FIXTURES = """
import pytest, trypact
from starlette.applications import Starlette
from starlette.testclient import TestClient
from trypact.contrib.fastapi import Trypact
from trypact.fence import SqlAlchemyFence, sqlite_engine

@pytest.fixture(scope="session")
def web():
    with pytest.raises(trypact.CoordinatorUnavailable, match="127.0.0.1:1"):
        trypact.SyncClient("127.0.0.1:1", request_timeout=0.1).ping()

def test_overridden_fixture_is_not_isolated(web):
    pass

class TestOrders:
    @pytest.fixture(scope="session")
    @staticmethod
    def web():
        fence = SqlAlchemyFence(sqlite_engine("orders.db"))
        fence.create_tables()
        orders = trypact.Participant("orders", fence=fence)
        orders.saga("place", compensation=False)(lambda call, connection: None)
        app = Starlette()
        Trypact(app, participants=[orders], coordinator="127.0.0.1:1")
        with TestClient(app) as web:
            yield web

    def test_that_starts_the_lifespan(self, web):
        pass

    def test_that_needs_its_participant(self, web, trypact_env):
        with trypact_env() as env:
            env.execute("order", [trypact.saga("orders.place")])
"""


@pytest.fixture(scope="module")
def report(processes: None, tmp_path_factory: pytest.TempPathFactory) -> str:
    folder = tmp_path_factory.mktemp("project")
    (folder / "test_shop.py").write_text(TESTS)
    (folder / "test_shared.py").write_text(SHARED_FIXTURES)
    command = [sys.executable, "-m", "pytest", "-q", "-rp", "-p", "no:cacheprovider"]
    ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    return ran.stdout + ran.stderr


def test_shared_fixture_is_isolated_when_a_later_test_has_an_environment(report: str) -> None:
    assert report.count("PASSED test_shared.py") == 3, report


def test_pytest_report_of_a_failed_test_has_its_timelines(report: str) -> None:
    assert "1 failed, 4 passed" in report, report
    _, timeline = report.split("trypact timeline")
    assert "order-7 'broken' is CONFIRMED" in timeline
    assert "Deliver #1 of notify (shop.notify) returned OK" in timeline
    assert "'fine'" not in timeline
