"""Each command of the troubleshooting page shows the cause of its symptom."""

import shlex
import subprocess

import pytest
import sqlalchemy as sa

from tests.support.pages import sections
from tests.support.sandbox import Sandbox
from tests.support.servers.programs import require
from tests.support.waiting import wait_until
from tests.system.docs.quick_start import FIRST_ORDER, TWO_SERVICES, QuickStart

pytestmark = pytest.mark.long

PAGE = sections("docs/how-to/troubleshooting.md")


def command_for(symptom: str) -> str:
    (command,) = PAGE[symptom]
    return command.text


@pytest.mark.soak
@pytest.mark.curl
@pytest.mark.sqlite3
@pytest.mark.timeout(300)
def test_diagnostic_commands_show_faults_of_the_quick_start(sandbox: Sandbox) -> None:
    def diagnosis(symptom: str) -> str:
        results = map(sandbox.run_unchecked, command_for(symptom).splitlines())
        return " ".join(word for done in results for word in (done.stdout + done.stderr).split())

    sandbox.save(TWO_SERVICES)
    quick_start = QuickStart(sandbox)
    quick_start.start()
    assert "does not exist" in diagnosis("An order gets HTTP 503")
    assert "SERVING" in diagnosis("A participant is not called")

    with quick_start.between_tries(FIRST_ORDER):
        assert "order-1 order trying" in diagnosis("Stock or money stays reserved").lower()
        quick_start.stock_sql("UPDATE products SET sku = 'green-tea'")
    wait_until(lambda: "order-1" in diagnosis("A transaction is stuck"))
    assert "order-1 order STUCK" in diagnosis("Find an order")
    assert "confirming" in diagnosis("Stock or money stays reserved").lower()
    assert "What failed: Confirm of branch reserve" in diagnosis("An order gets HTTP 503")

    quick_start.processes["wallet"].kill()
    wait_until(lambda: "UNAVAILABLE" in diagnosis("A participant is not called"))


def test_pool_query_shows_the_last_query_of_a_waiting_request(postgres_url: str) -> None:
    command = command_for("The connection pool is exhausted").replace("$DATABASE_URL", postgres_url)
    psql = require("postgres")[0].resolve().with_name("psql")
    engine = sa.create_engine(postgres_url.replace("postgresql:", "postgresql+psycopg:"))

    with engine.connect() as request:
        request.execute(sa.text("SELECT 'login'"))
        output = subprocess.check_output([psql, *shlex.split(command)[1:]], text=True)
    engine.dispose()

    assert "1 | SELECT 'login'" in output
