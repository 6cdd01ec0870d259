"""The README's comparison with DBOS: an open order after an exception, and after a deploy."""

import sqlite3
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import httpx
import pytest

from tests.bench.peers import case
from tests.support.servers.process import ServerProcess, free_address, free_port
from tests.support.waiting import SECONDS_MAX, wait_until

# The peers' environment also has Restate, which comes from npm.
pytestmark = [pytest.mark.soak, pytest.mark.node, pytest.mark.timeout(900)]

SEATS = range(10)
LAST_SEAT = 10
SCHEMA = f"""
PRAGMA journal_mode = WAL;
CREATE TABLE seats (seat INTEGER PRIMARY KEY, state TEXT);
CREATE TABLE orders (seat INTEGER PRIMARY KEY, buyer TEXT CHECK (buyer <> ''), note TEXT);
INSERT INTO seats VALUES {", ".join(f"({seat}, 'new')" for seat in range(LAST_SEAT + 1))};
"""


class Shop:
    """One of the two programs, with its databases in a folder."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._port = str(free_port())
        self._coordinator = free_address()
        self._process: ServerProcess | None = None
        self.http = httpx.Client(
            base_url=f"http://127.0.0.1:{self._port}", timeout=SECONDS_MAX, trust_env=False
        )
        with closing(sqlite3.connect(folder / "seats.db")) as db:
            db.executescript(SCHEMA)

    def deploy(self, system: str, variables: dict[str, str], note: str = "Thank you") -> None:
        self.stop()
        source = (case.FOLDER / f"seats_{system}.py").read_text()
        (self._folder / "shop.py").write_text(source.replace("Thank you", note))
        python = case.PYTHON if system == "dbos" else sys.executable
        command = [python, "-B", "-m", "uvicorn", "shop:app", "--port", self._port]
        variables = {"TRYPACT_SERVER": self._coordinator, **variables}
        self._process = ServerProcess(command, variables, self._folder)
        self._process.wait_for("Uvicorn running")

    @property
    def log(self) -> str:
        return self._process.output if self._process else ""

    def stop(self) -> None:
        if self._process:
            self._process.kill()

    def order(self, seat: int, buyer: str = "ada") -> None:
        self.http.put(f"/orders/{seat}", params={"buyer": buyer}).raise_for_status()

    def pay(self, seat: int) -> None:
        self.http.post(f"/orders/{seat}/payment").raise_for_status()

    def has_ended(self, seat: int) -> bool:
        return self.http.get(f"/orders/{seat}").raise_for_status().json()

    def column(self, query: str) -> list[object]:
        with closing(sqlite3.connect(self._folder / "seats.db", timeout=SECONDS_MAX)) as db:
            return [value for (value,) in db.execute(query)]


@pytest.fixture
def shop(tmp_path: Path, processes: None) -> Iterator[Shop]:
    case.install()
    shop = Shop(tmp_path)
    with shop.http:
        yield shop
    shop.stop()


@pytest.mark.parametrize(
    ("system", "variables", "state"),
    [("trypact", {}, "free"), ("dbos", {}, "held"), ("dbos", {"CATCHES_EXCEPTIONS": "1"}, "free")],
)
def test_seat_after_an_exception_in_a_later_step(shop, system, variables, state):
    shop.deploy(system, variables)

    shop.order(0, buyer="")
    wait_until(lambda: shop.has_ended(0), period_s=0.2)

    assert shop.column("SELECT state FROM seats WHERE seat = 0") == [state]


@pytest.mark.parametrize(
    ("system", "variables", "state"),
    [("trypact", {}, "sold"), ("dbos", {}, "held"), ("dbos", {"FIXED_VERSION": "1"}, "sold")],
)
def test_seats_of_orders_that_are_paid_after_a_deploy(shop, system, variables, state):
    shop.deploy(system, variables)
    for seat in SEATS:
        shop.order(seat)
    wait_until(lambda: shop.column("SELECT seat FROM orders") == list(SEATS))

    shop.deploy(system, variables, note="Thanks")
    # An order of the new release is paid last, so its end shows that payments are processed.
    shop.order(LAST_SEAT)
    for seat in (*SEATS, LAST_SEAT):
        shop.pay(seat)
    ending = (*SEATS, LAST_SEAT) if state == "sold" else (LAST_SEAT,)
    wait_until(lambda: all(map(shop.has_ended, ending)), period_s=0.2)

    assert shop.column("SELECT state FROM seats") == [*[state] * len(SEATS), "sold"]
    assert shop.column("SELECT note FROM orders")[-1] == "Thanks"
    if state == "held":
        assert "No workflows to recover" in shop.log
