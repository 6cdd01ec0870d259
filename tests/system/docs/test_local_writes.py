"""The guide on local writes with Django under gunicorn, judged by its orders and payments."""

import json
import os
import shutil
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import psycopg
import pytest
from sqlalchemy import make_url

from tests.support.django_stock import database_settings
from tests.support.pages import files, sections
from tests.support.servers.process import BIN, ServerProcess, free_address, start_coordinator
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = pytest.mark.processes

PAGE = sections("docs/how-to/local-writes.md")
SECRET = "whsec_" + "c2VjcmV0" * 4
# The steps of local_writes/faults.py: before and after the Tries, the function, and the report.
STEPS = 6
STEPS_BEFORE_COMMIT = 4
THREADED = ("--workers=2", "--threads=8")
# The statuses of a payment and of its order.
PAID, RELEASED = ("confirm", "placed"), ("cancel", None)

# pytest-django is not installed, because it would block the databases of other tests.
CONFTEST = """
import django, django.test, pytest
django.setup()

@pytest.fixture
def client():
    return django.test.Client()

@pytest.fixture
def transactional_db():
    pass
"""
UNKNOWN_OUTCOMES = """
import pytest

@pytest.mark.parametrize("moment", ["after-pivot", "before-decision"])
def test_unknown_outcome(trypact_env, client, moment):
    with trypact_env(shop, wallet) as env:
        env.crash_at(moment)
        response = client.post(f"/checkout/{Basket.objects.create(cents=500).pk}")
        assert "outcome unknown" in response.json()["error"]
        env.restart()
        env.run_until_idle()

def test_refusal(trypact_env, client):
    with trypact_env(shop, wallet) as env:
        response = client.post(f"/checkout/{Basket.objects.create(cents=5000).pk}")
        assert response.json() == {"error": "no_money"}
        assert not env.run_until_idle()

def test_basket_that_changes_after_its_read(trypact_env, client):
    from django.db.models.signals import post_init
    basket = Basket.objects.create(cents=500)
    def change(**signal):
        Basket.objects.filter(pk=basket.pk).update(cents=600)
    post_init.connect(change, Basket)
    with trypact_env(shop, wallet) as env:
        assert client.post(f"/checkout/{basket.pk}").json() == {"error": "basket_changed"}
        assert not env.run_until_idle()
"""


class Project:
    """The files of the guide in a Django project, and its processes."""

    def __init__(self, folder: Path, url: str, stack: ExitStack) -> None:
        self.folder, self.url, self.stack = folder, url, stack
        self.coordinator, self.address = free_address(), free_address()
        self.variables = {
            "DJANGO_SETTINGS_MODULE": "settings",
            "DATABASE": json.dumps(database_settings(make_url(url))),
            "DATABASE_URL": url,
            "TRYPACT_SERVER": self.coordinator,
        }
        shutil.copytree(Path(__file__).with_name("local_writes"), folder)
        (folder / "shop").mkdir()
        (folder / "shop/__init__.py").touch()
        for name, shown in files(PAGE["`store=` with Django"]).items():
            code = shown.replace("store=store", "store=store, timeout=faults.current.timeout")
            (folder / "shop" / name).write_text(f"import faults\n{code}")
        self.run("django", "makemigrations", "shop")
        self.run("django", "migrate")
        self.sql("CREATE TABLE payments (xid text, basket int, status text)")

    def run(self, *command: str, **variables: str) -> str:
        """Run a module without the signing secret and without a readable token."""
        variables = {**self.variables, "TRYPACT_TOKEN_FILE": "missing", **variables}
        process = ServerProcess([sys.executable, "-m", *command], variables, self.folder)
        self.stack.callback(process.kill)
        assert process.wait() == 0, process.output
        return process.output

    def serve(self, *options: str) -> ServerProcess:
        """Start the coordinator, the wallet and the shop, and return the shop."""
        self.stack.callback(start_coordinator("memory:", self.coordinator)[0].kill)
        self._gunicorn(wallet := free_address(), "wallet", *THREADED)
        self._add_wallet(wallet)
        application = "django.core.wsgi:get_wsgi_application()"
        hooks = ("-c", "python:trypact.contrib.gunicorn")
        return self._gunicorn(self.address, application, *hooks, *options)

    def _gunicorn(self, address: str, *options: str) -> ServerProcess:
        command = [sys.executable, "-m", "gunicorn", "--preload", "--bind", address, *options]
        variables = {**self.variables, "TRYPACT_SIGNING_SECRET": SECRET, "HOME": str(self.folder)}
        process = ServerProcess(command, variables, self.folder)
        self.stack.callback(process.wait)
        self.stack.callback(os.killpg, process.pid, signal.SIGKILL)
        process.wait_for("Booting worker")
        return process

    def _add_wallet(self, address: str) -> None:
        (self.folder / "secret").write_text(SECRET)
        add = f"participant add wallet --action pay:tcc --url http://{address}/trypact"
        flags = ("--secret-file", "secret", "--server", self.coordinator)
        assert ServerProcess([BIN / "trypact", *add.split(), *flags], {}, self.folder).wait() == 0

    def sql(self, statement: str) -> list[Any]:
        with psycopg.connect(self.url) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def basket(self, cents: int = 500) -> int:
        return int(self.sql(f"INSERT INTO shop_basket (cents) VALUES ({cents}) RETURNING id")[0][0])

    def checkout(self, basket: int, **query: object) -> int | None:
        """Return the status of the response; None if the worker has died."""
        with closing(HTTPConnection(self.address, timeout=SECONDS_MAX)) as connection:
            connection.request("POST", f"/checkout/{basket}?{urlencode(query)}")
            try:
                return connection.getresponse().status
            except ConnectionError:
                return None

    def rows(self, basket: int) -> list[tuple[str | None, str | None]]:
        """Return the statuses of the payment and the order of each attempt, once they are final."""
        query = (
            "SELECT p.status, o.status FROM payments p FULL JOIN shop_order o USING (xid) "
            f"WHERE {basket} IN (basket, basket_id) ORDER BY xid"
        )
        rows: list[Any] = []

        def are_final() -> bool:
            rows[:] = self.sql(query)
            return not any("try" in row or "pending" in row for row in rows)

        # Each kill can lengthen the back-off of the calls.
        wait_until(are_final, seconds_max=3 * SECONDS_MAX, period_s=0.1)
        return rows


@pytest.fixture
def project(tmp_path: Path, postgres_url: str) -> Iterator[Project]:
    with ExitStack() as stack:
        yield Project(tmp_path / "project", postgres_url, stack)


@pytest.mark.soak
def test_checkout_survives_a_kill_of_its_only_worker_at_each_step(project: Project) -> None:
    project.serve("--workers=1")
    concurrent = [project.basket() for _ in range(3)]
    with ThreadPoolExecutor() as customers:
        assert list(customers.map(project.checkout, concurrent)) == [200] * 3
    assert project.checkout(project.basket(), fault="kill", step=STEPS) == 200

    abandoned = [project.basket() for _ in range(STEPS)]
    for step, basket in enumerate(abandoned):
        project.checkout(basket, fault="kill", step=step, timeout=3)
    # After the commit, a repetition finds its order, and leaves the Confirm to the coordinator.
    repeated = [project.basket() for _ in range(STEPS_BEFORE_COMMIT)]
    for step, basket in enumerate(repeated):
        # With this timeout, the coordinator waits for a report for longer than the test runs.
        assert project.checkout(basket, fault="kill", step=step, timeout=3_600) is None
        assert project.checkout(basket) == 200

    for basket in abandoned:
        assert project.rows(basket) in ([], [RELEASED], [PAID])
        assert project.checkout(basket) == 200
        assert project.rows(basket) in ([PAID], [RELEASED, PAID])
    for basket in (*concurrent, *repeated):
        assert project.rows(basket) == [PAID]


def test_checkout_pays_once_when_it_is_late_repeated_or_refused(project: Project) -> None:
    project.serve(*THREADED)
    refused = project.basket(5000)
    assert (project.checkout(refused), project.rows(refused)) == (409, [])
    project.sql("UPDATE shop_basket SET cents = 500")
    with ThreadPoolExecutor(6) as clicks:
        assert list(clicks.map(project.checkout, [refused] * 6)) == [200] * 6
    assert project.rows(refused) == [PAID]

    def stall(step: int) -> None:
        basket = project.basket()
        status = project.checkout(basket, fault="stall", step=step, timeout=1)
        assert project.rows(basket) in ([[PAID]] if status == 200 else [[], [RELEASED]])
        assert project.checkout(basket) == 200
        assert project.rows(basket).count(PAID) == 1

    with ThreadPoolExecutor(STEPS) as customers:
        list(customers.map(stall, range(STEPS)))


@pytest.mark.soak
def test_tools_of_the_project_need_no_secret_and_no_coordinator(project: Project) -> None:
    unreachable = json.dumps(database_settings(make_url(project.url).set(port=1)))
    project.run("django", "check", DATABASE=unreachable)
    project.run("django", "collectstatic", "--no-input", DATABASE=unreachable)
    project.run("django", "makemigrations", "--check")
    (project.folder / "conftest.py").write_text(CONFTEST)
    for name, code in files(sections("docs/how-to/test-your-participant.md")["pytest"]).items():
        (project.folder / name).write_text(code + UNKNOWN_OUTCOMES)

    assert "5 passed" in project.run("pytest", "-q")

    rows = [project.rows(basket) for basket in range(1, 6)]
    assert rows == [[PAID], [RELEASED], [PAID], [], [RELEASED]]
