"""Transactions over Dubbo, with a real ZooKeeper and a coordinator that requires tokens."""

import itertools
import re
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.sdk.languages import wallet
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    build_once,
    execute,
    install_fence,
    run_tool,
)
from tests.support.pages import sections
from tests.support.servers import sql
from tests.support.servers.mysql import MySqlServer
from tests.support.servers.process import (
    BIN,
    ServerProcess,
    free_address,
    free_port,
    start_coordinator,
)
from tests.support.servers.programs import require
from tests.support.servers.zookeeper import ZooKeeperServer
from tests.support.tutorials import check_commands
from tests.support.waiting import wait_until

pytestmark = pytest.mark.long

ADMIN_TOKEN = "the-token-of-the-administrator-in-these-tests"
LIBRARY_TESTS = wallet.LIBRARY / "dubbo-tests"
EXAMPLE = wallet.EXAMPLE / "dubbo"
ACTIONS = {"account": "account.debit", "storage": "storage.hold", "order": "order.create"}
BUYERS = 8
PRICE_CENTS = 500
OPENING_STOCK = 1_000_000
OPENING_CENTS = OPENING_STOCK * PRICE_CENTS
# Six JVMs start at once, and an order whose service was killed stays open for 20 s.
RECOVERY_SECONDS_MAX = 300
INSTANCES_PER_SERVICE = 2
# The access log shows the callers of an instance, which during a warm-up would get few calls.
DUBBO_OPTIONS = ("-Ddubbo.provider.accesslog=true", "-Ddubbo.provider.warmup=1")
CALLER_IN_ACCESS_LOG = re.compile(r"(\S+) -> \S+ - shop\.api\.")


class Coordinator:
    """A coordinator that requires tokens, and keeps its journal and addresses after a kill."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._grpc = free_address()
        self._http = free_address()
        self.url = f"http://{self._http}"
        (folder / "admin").write_text(ADMIN_TOKEN)
        self.start()

    def start(self) -> None:
        arguments = ("--http-listen", self._http, f"--admin-token-file={self._folder}/admin")
        journal = f"sqlite:///{self._folder}/journal.db"
        self._process, _ = start_coordinator(journal, self._grpc, arguments=arguments)

    def kill(self) -> None:
        self._process.kill()

    def command(self, *arguments: str) -> str:
        variables = {"TRYPACT_SERVER": self._grpc, "TRYPACT_TOKEN": ADMIN_TOKEN}
        return run_tool([BIN / "trypact", *arguments], self._folder, variables)

    def create_token(self, name: str, *scopes: str) -> Path:
        """Create a token, and return the file that holds it."""
        file = self._folder / name
        options = [f"--scope={scope}" for scope in scopes]
        file.write_text(self.command("token", "create", name, *options))
        return file


@pytest.fixture
def coordinator(tmp_path: Path, processes: None) -> Iterator[Coordinator]:
    server = Coordinator(tmp_path)
    yield server
    server.kill()


@pytest.mark.soak
@pytest.mark.maven
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_dubbo_call_works_or_cancels_its_order_with_each_setting(
    coordinator: Coordinator, zookeeper_server: ZooKeeperServer, postgres_url: str, tmp_path: Path
) -> None:
    wallet.build()
    install_fence(postgres_url)
    execute(postgres_url, "CREATE TABLE debits (xid TEXT, branch TEXT)")
    coordinator.create_token("order", "initiator:none")
    coordinator.create_token("bank", "initiator:bank.debit", "participant:bank")

    output = wallet.maven(
        LIBRARY_TESTS,
        "spotless:check",
        "test",
        DATABASE_URL=wallet.jdbc_url("postgres", postgres_url),
        REGISTRY_URL=zookeeper_server.url,
        DUBBO_PORTS=" ".join(str(free_port()) for _ in range(12)),
        DUBBO_HOME=str(tmp_path),
        TRYPACT_URL=coordinator.url,
        TOKENS=str(tmp_path),
    )

    assert re.search(r"Tests run: [1-9]\d+, Failures: 0, Errors: 0, Skipped: 0\n", output), output


class Instance:
    """A process of the example, which keeps its port when it is started again."""

    def __init__(self, name: str, variables: Mapping[str, str], folder: Path) -> None:
        self.name = name
        self.port = free_port()
        java = require("maven")[1].resolve().with_name("java")
        # Dubbo locks the files of its caches, which are in the home folder.
        home = f"-Duser.home={folder}/{name}-{self.port}"
        options = [*wallet.QUICK_JVM, *DUBBO_OPTIONS, home]
        self._command = [str(java), *options, "-jar", str(EXAMPLE / "target/shop.jar"), name]
        self._variables = {**variables, "PORT": str(self.port)}
        self.launch()

    def launch(self) -> None:
        self._process = ServerProcess(self._command, self._variables)

    def wait_until_ready(self) -> None:
        wait_until(
            lambda: self._process.has_ended or "Started Main" in self._process.output,
            seconds_max=RECOVERY_SECONDS_MAX,
            period_s=0.2,
        )
        assert not self._process.has_ended, self._process.output

    def wait_for_all_callers(self) -> None:
        """Wait until each instance of the calling service has reached this process through Dubbo.

        A process that has started is not yet a substitute for the other instance. After a kill its
        address stays in ZooKeeper, so its callers notice it only by reconnecting, once a minute.
        """
        if self.name == "order":
            return
        wait_until(
            lambda: len(self._callers()) >= INSTANCES_PER_SERVICE,
            seconds_max=RECOVERY_SECONDS_MAX,
            period_s=0.5,
        )

    def _callers(self) -> set[str]:
        return set(CALLER_IN_ACCESS_LOG.findall(self._process.output))

    def start(self) -> None:
        self.launch()
        self.wait_until_ready()
        self.wait_for_all_callers()

    def stop(self) -> None:
        self._process.stop()

    def kill(self) -> None:
        self._process.kill()


class Buyers:
    """Threads that place orders, and retry each request until its response has a decision.

    Each fifth order is that of a user without an account, which the last service refuses.
    """

    def __init__(self, order_ports: list[int]) -> None:
        self.told: dict[int, dict[str, str]] = {}
        self.repeated: list[int] = []
        self._ports = itertools.cycle(order_ports)
        self._ids = itertools.count(1)
        self._is_closed = threading.Event()
        self._pool = ThreadPoolExecutor(BUYERS)
        self._threads = [self._pool.submit(self._buy) for _ in range(BUYERS)]

    @staticmethod
    def order(number: int) -> dict[str, Any]:
        user = "ada" if number % 5 else "bob"
        return {"id": number, "user": user, "item": "tea", "count": 1 + number % 3}

    def confirmed(self) -> set[int]:
        return {
            number for number, told in self.told.copy().items() if told["decision"] == "confirm"
        }

    def cancelled_by_faults(self) -> dict[int, str]:
        """Return the reason of each order that was cancelled, but not for a lack of money."""
        return {
            number: told["reason"]
            for number, told in self.told.copy().items()
            if told["decision"] == "cancel" and told["reason"] != "no_money"
        }

    def wait_for_more_confirmations(self) -> None:
        enough = len(self.confirmed()) + 3 * BUYERS
        wait_until(
            lambda: len(self.confirmed()) >= enough, seconds_max=RECOVERY_SECONDS_MAX, period_s=0.2
        )

    def wait_for_orders_in_flight(self) -> None:
        placed_so_far = set(range(1, max(self.told.copy()) + 1))
        wait_until(
            lambda: placed_so_far <= self.told.copy().keys(),
            seconds_max=RECOVERY_SECONDS_MAX,
            period_s=0.2,
        )

    def close(self) -> None:
        self._is_closed.set()
        for thread in self._threads:
            thread.result()
        self._pool.shutdown()

    def _buy(self) -> None:
        with httpx.Client(timeout=RECOVERY_SECONDS_MAX) as http:
            while not self._is_closed.is_set():
                number = next(self._ids)
                self.told[number] = wait_until(
                    partial(self._request, http, number),
                    seconds_max=RECOVERY_SECONDS_MAX,
                    period_s=0.2,
                )

    def _request(self, http: httpx.Client, number: int) -> dict[str, str] | None:
        """Return the response if it has a decision."""
        url = f"http://127.0.0.1:{next(self._ports)}/orders"
        with suppress(httpx.HTTPError):
            told: dict[str, str] = http.post(url, json=self.order(number)).raise_for_status().json()
            if told["decision"] in ("confirm", "cancel"):
                return told
        self.repeated.append(number)
        return None


def build_example() -> None:
    wallet.build()
    build_once("java-dubbo", lambda: wallet.maven(EXAMPLE, "package", "-Dmaven.test.skip"))


@pytest.fixture
def databases(mysql_server: MySqlServer) -> Iterator[dict[str, str]]:
    """The URL of each service's database, which has the fence."""
    urls = {name: mysql_server.create_database() for name in ACTIONS}
    for url in urls.values():
        install_fence(url)
    yield urls
    for url in urls.values():
        mysql_server.drop_database(url)


@pytest.fixture
def instances(
    coordinator: Coordinator,
    zookeeper_server: ZooKeeperServer,
    databases: dict[str, str],
    tmp_path: Path,
) -> Iterator[dict[str, list[Instance]]]:
    """Two running instances of each service of the example."""
    build_example()
    with ExitStack() as stack:
        started: dict[str, list[Instance]] = {}
        for name, action in ACTIONS.items():
            token = coordinator.create_token(name, f"participant:{name}", f"initiator:{action}")
            variables = {
                "DATABASE_URL": wallet.jdbc_url("mysql", databases[name]).removeprefix("jdbc:"),
                "REGISTRY_URL": zookeeper_server.url,
                "TRYPACT_URL": coordinator.url,
                "TRYPACT_TOKEN_FILE": str(token),
            }
            started[name] = [
                Instance(name, variables, tmp_path) for _ in range(INSTANCES_PER_SERVICE)
            ]
            for instance in started[name]:
                stack.callback(instance.kill)
        for instance in itertools.chain(*started.values()):
            instance.wait_until_ready()
        yield started


def assert_rows_agree(databases: dict[str, str], confirmed: set[int]) -> None:
    """Assert that exactly the confirmed orders are placed, taken from the stock and paid."""
    orders = sql.execute(databases["order"], "SELECT xid, status FROM orders")
    placed = [xid for xid, status in orders if status == "placed"]
    pieces = sum(Buyers.order(number)["count"] for number in confirmed)

    assert sorted(xid.partition("~")[0] for xid in placed) == sorted(
        f"order-{n}" for n in confirmed
    )
    assert {status for _, status in orders} == {"placed", "cancelled"}
    stock = sql.execute(databases["storage"], "SELECT free, held FROM stock")
    assert stock == [(OPENING_STOCK - pieces, 0)]
    balance = sql.execute(databases["account"], "SELECT cents FROM account")
    assert balance == [(OPENING_CENTS - pieces * PRICE_CENTS,)]


def assert_order_needs_an_id(port: int) -> None:
    """Assert that the example rejects the orders that would all share one idempotency key."""
    order = {"user": "ada", "item": "tea", "count": 1}
    for no_id in ({}, {"id": None}, {"id": ""}, {"id": 0}):
        url = f"http://127.0.0.1:{port}/orders"
        response = httpx.post(url, json=order | no_id, timeout=RECOVERY_SECONDS_MAX)
        assert response.status_code == 400, (no_id, response.text)


def assert_restart_cancels_no_order(
    buyers: Buyers, end: Callable[[], None], start: Callable[[], None]
) -> None:
    """End a process, and start it again, while the buyers place orders."""
    earlier = buyers.cancelled_by_faults()
    end()
    buyers.wait_for_more_confirmations()
    start()
    buyers.wait_for_more_confirmations()
    buyers.wait_for_orders_in_flight()

    assert buyers.cancelled_by_faults() == earlier


@pytest.mark.maven
@pytest.mark.soak
@pytest.mark.timeout(2 * TOOL_SECONDS_MAX)
def test_dubbo_example_cancels_no_order_when_each_instance_is_stopped_and_killed(
    instances: dict[str, list[Instance]],
    coordinator: Coordinator,
    zookeeper_server: ZooKeeperServer,
    databases: dict[str, str],
) -> None:
    execute(databases["storage"], f"UPDATE stock SET free = {OPENING_STOCK}")
    execute(databases["account"], f"UPDATE account SET cents = {OPENING_CENTS}")
    assert_order_needs_an_id(instances["order"][0].port)
    buyers = Buyers([instance.port for instance in instances["order"]])
    all_instances = list(itertools.chain(*instances.values()))
    with closing(buyers):
        # The services have started at once, so the first orders may find no provider.
        for instance in all_instances:
            instance.wait_for_all_callers()
        buyers.wait_for_orders_in_flight()
        for instance in all_instances:
            assert_restart_cancels_no_order(buyers, instance.stop, instance.start)
        # Dubbo keeps the addresses that it has read from ZooKeeper.
        assert_restart_cancels_no_order(buyers, zookeeper_server.kill, zookeeper_server.start)
        for instance in all_instances:
            assert_restart_cancels_no_order(buyers, instance.kill, instance.start)
        coordinator.kill()
        coordinator.start()
        buyers.wait_for_more_confirmations()
    wait_until(
        lambda: not coordinator.command("tx", "list", "--open", "-o", "ids").strip(),
        seconds_max=RECOVERY_SECONDS_MAX,
        period_s=1,
    )

    answers = Counter((told["decision"], told["reason"][:120]) for told in buyers.told.values())
    print(f"{len(buyers.told)} orders, {len(buyers.repeated)} repeated requests: {answers}")
    assert_rows_agree(databases, buyers.confirmed())
    assert answers["cancel", "no_money"] > 0


@pytest.mark.mariadb  # for the client `mysql`
@pytest.mark.maven
@pytest.mark.curl
@pytest.mark.soak
@pytest.mark.timeout(TOOL_SECONDS_MAX)
def test_dubbo_guide_prints_shown_output(
    zookeeper_server: ZooKeeperServer, mysql_url: str, tmp_path: Path, processes: None
) -> None:
    build_example()
    ports = {"2181": str(zookeeper_server.port), "8084": str(free_port())}
    blocks = [
        replace(block, text=re.sub("|".join(ports), lambda shown: ports[shown[0]], block.text))
        for block in sections("examples/README.md")["Order on Dubbo"][1:]
    ]
    options = " ".join([*wallet.QUICK_JVM, f"-Duser.home={tmp_path}"])

    check_commands(blocks, mysql_url, "", tmp_path, JAVA_TOOL_OPTIONS=options)


@pytest.mark.reads_repository
def test_dubbo_guide_quotes_code_that_runs() -> None:
    blocks = sections("docs/java/databases.md")["Dubbo"]
    quoted = [block.text for block in blocks if block.language in ("java", "xml", "properties")]
    files = [EXAMPLE / "pom.xml", *EXAMPLE.glob("src/**/*.*"), *LIBRARY_TESTS.glob("src/**/*.java")]
    code = " ".join(word for file in files for word in file.read_text().split())

    assert quoted
    assert [text for text in quoted if " ".join(text.split()) not in code] == []
