"""A Spring Boot application gets traces and metrics of trypact without code of its own.

The application is in sdk/java/src/test/java/observed. It runs on Boot 4 with OpenTelemetry, and on
Boot 3 with Brave. One test runs all checks, so that the application starts once.
"""

import json
import re
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from tests.sdk.languages import wallet
from tests.support.call_sequences import HELD, SOLD, STOCK, UNCHANGED, StockAction
from tests.support.language_services import (
    SECRET,
    TOOL_SECONDS_MAX,
    Service,
    execute,
    install_fence,
    run_tool,
)
from tests.support.routines import body
from tests.support.servers.process import BIN, free_address, free_port, start_coordinator
from tests.support.waiting import SECONDS_MAX, wait_until

pytestmark = [pytest.mark.maven, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

BOOTS = [wallet.BOOT, wallet.BOOT_OLDEST]
ACTION = "store.reserve"
FORMS = ["execute", "block", "thread", "manual", "joined"]
NAMES_MAX = 100


@dataclass
class Store:
    """The running application, as its buyers and its operators see it."""

    service: Service
    stock: StockAction

    def buy(self, form: str, then: str = "") -> str:
        """Place an order, check the response and the row, and return the sku."""
        sku = self.stock.add_item()
        is_confirmed = self.service.get(f"/buy?form={form}&name=order&sku={sku}&then={then}")
        assert is_confirmed == (not then), (form, then)
        wait_until(lambda: self.stock.row(sku) == (SOLD if is_confirmed else UNCHANGED))
        return sku

    def send_batch(self, *thens: str) -> list[str]:
        """Send a batch of Tries as the coordinator does, and return their skus.

        The trace id of each call is its sku, twice.
        """
        lines = [{"sku": self.stock.add_item(), "then": then} for then in thens]
        limit_ms = int(SECONDS_MAX * 1000)
        call = partial(body, "try", action=ACTION, timeout_ms=limit_ms)
        calls = [
            call(line["sku"], json.dumps(line), trace_parent=f"00-{line['sku'] * 2}-{'1' * 16}-01")
            for line in lines
        ]
        assert self.stock.post("".join(f"\x1e{call}\n" for call in calls))["status"] == 200
        return [line["sku"] for line in lines]

    def trace_id(self, step: str, sku: str) -> str:
        """Return the trace id in a log line of Boot's default format."""
        line = self.service.process.wait_for(f".*{step} of {sku}")[0]
        found = re.search(r"\[(\w{32})-\w{16}\]", line)
        assert found, line
        return found[1]

    def counts(self) -> Counter[str]:
        """Return the count of each timer, by its name and the values of all its tags."""
        url = f"{self.service.url}/actuator/prometheus"
        with urllib.request.urlopen(url, timeout=SECONDS_MAX) as response:
            text = response.read().decode()
        counts: Counter[str] = Counter()
        for name, tags, count in re.findall(r"trypact_(\w+)_seconds_g?count(\S*) (\d+)", text):
            values = [value for value in re.findall('"(.*?)"', tags) if value != "none"]
            counts[" ".join([name, *values])] = int(count)
        return counts

    @contextmanager
    def counting(self, *expected: str) -> Iterator[None]:
        """Check the observations of the enclosed code, except for the coordinator's Cancels."""
        before = self.counts()
        yield
        added = (self.counts() - before).elements()
        assert sorted(one for one in added if "cancel" not in one.split()) == sorted(expected)


@pytest.fixture
def stock(postgres_url: str) -> StockAction:
    install_fence(postgres_url)
    execute(postgres_url, STOCK)
    return StockAction(f"http://127.0.0.1:{free_port()}/trypact", ACTION, postgres_url)


@pytest.fixture
def coordinator(tmp_path: Path) -> Iterator[tuple[str, str]]:
    """The HTTP URL and the gRPC address of a coordinator that retries quickly."""
    http = free_address()
    quick = ("--backoff-base", "10ms", "--backoff-cap", "50ms")
    process, address = start_coordinator(
        f"sqlite:///{tmp_path}/journal.db", arguments=("--http-listen", http, *quick)
    )
    yield f"http://{http}", address
    process.kill()


def start_store(jars: list[str], stock: StockAction, options: list[str], *skus: str) -> Service:
    database = f"-Dspring.datasource.url={wallet.jdbc_url('postgres', stock.database_url)}"
    command = [*wallet.java(), database, *options, "-cp", ":".join(jars), "observed.Store", *skus]
    return Service(command, "", ready="the store is ready")


def add_fixed_url(url: str, address: str, folder: Path) -> None:
    """Register the running store with a secret, so that the test can sign batches itself."""
    (folder / "secret").write_text(SECRET)
    add = ("participant", "add", "store", "--action", "reserve:tcc", "--secret-file", "secret")
    options = ("--url", url, "--call-timeout", "reserve:30s", "--server", address)
    run_tool([BIN / "trypact", *add, *options], folder)


def check_log_lines_have_the_trace_id_of_their_request(store: Store) -> None:
    traces = set()
    for form in FORMS:
        sku = store.buy(form)
        steps = ["request", "try", "confirm", "response", *(["block"] * (form != "execute"))]
        (trace,) = {store.trace_id(step, sku) for step in steps}
        traces.add(trace)
    assert len(traces) == len(FORMS)

    sku = store.buy("block", "abandon")
    assert store.trace_id("cancel", sku) == store.trace_id("request", sku)
    sku = store.buy("execute", "raise")
    assert store.trace_id(f"{ACTION} tcc try", sku) == store.trace_id("request", sku)


def check_timers_distinguish_refusals_from_errors(store: Store) -> None:
    handler = f"handler {ACTION}"
    for form in FORMS:
        joins = form == "joined"
        handlers = (f"{handler} try ok", f"{handler} confirm ok")
        with store.counting("transaction confirmed order", *handlers, *["join ok"] * joins):
            store.buy(form)
        refused = ("transaction refused order", f"{handler} try refused")
        with store.counting(*refused, *["join refused"] * joins):
            store.buy(form, "refuse")

    sku = store.buy("execute")
    with store.counting("transaction RequestRefused error order"):
        assert not store.service.get(f"/buy?form=execute&name=order&sku={sku}&then=conflict")
    errors = [f"{handler} ArithmeticException try error"] * 5
    with store.counting("transaction TransactionCancelled failed order", *errors):
        store.buy("execute", "raise")
    cancelled = ("transaction InternalServerError cancelled order", f"{handler} try ok")
    with store.counting(*cancelled, "join UnsupportedOperationException error"):
        store.buy("joined", "abandon")
    with store.counting(f"{handler} try failed"):
        store.stock.send("try", "invalid", "not a line")
    with store.counting(f"{handler} try ok", f"{handler} try skipped"):
        sku = store.stock.add_item()
        for _ in range(2):
            store.stock.send("try", sku, {"sku": sku, "then": ""})


def check_batch_and_each_of_its_calls_are_observed(store: Store) -> None:
    call = f"handler {ACTION} try"
    with store.counting(f"batch {ACTION} try ok", f"{call} ok", f"{call} ok", f"{call} refused"):
        first, second, _ = store.send_batch("", "", "refuse")
    assert store.trace_id("try", first) == store.trace_id("try", second)
    for sku in (first, second):
        assert sku * 2 in store.service.process.wait_for(f"span of {sku}.*")[0]

    with store.counting(f"batch {ACTION} ArithmeticException try error", *[f"{call} retry"] * 2):
        store.send_batch("", "raise")


def check_transaction_names_are_limited(store: Store) -> None:
    # The name "order" is the first.
    names = [*(f"order-{number}" for number in range(1, NAMES_MAX)), "other"]
    with store.counting(*(f"transaction NumberFormatException cancelled {one}" for one in names)):
        for number in range(1, NAMES_MAX + 1):
            store.service.get(f"/buy?form=empty&name=order-{number}&sku=none&then=")


def check_concurrent_orders_keep_their_traces(store: Store) -> None:
    with ThreadPoolExecutor(8) as buyers:
        skus = list(buyers.map(store.buy, FORMS * 3))

    traces = [store.trace_id("request", sku) for sku in skus]
    assert [store.trace_id("confirm", sku) for sku in skus] == traces
    assert len(set(traces)) == len(skus)


def check_broken_observation_handler_changes_no_outcome(store: Store) -> None:
    for step in ("supports", "start", "open", "error", "stop", "close"):
        store.service.get(f"/break?step={step}")
        for form in ("execute", "joined"):
            store.buy(form)
            store.buy(form, "refuse")
        store.buy("block", "abandon")
        assert list(map(store.stock.row, store.send_batch("", "refuse"))) == [HELD, UNCHANGED]
        assert store.service.get("/break?step=none"), f"{step} has not thrown"
    store.service.process.wait_for("an observation failed.*a broken observation handler")


@pytest.mark.soak
@pytest.mark.parametrize("boot", BOOTS)
def test_java_library_reports_to_micrometer(
    boot: str, stock: StockAction, coordinator: tuple[str, str], tmp_path: Path
) -> None:
    url, address = coordinator
    properties = [
        f"-Dtrypact.url={url}",
        f"-Dtrypact.participant.port={urlsplit(stock.route).port}",
        f"-Dtrypact.participant.signing-secret={SECRET}",
        "-Dserver.port=${PORT}",
        "-Dmanagement.endpoints.web.exposure.include=prometheus",
    ]
    with start_store(wallet.observed_class_path(boot), stock, properties) as service:
        add_fixed_url(stock.route, address, tmp_path)
        store = Store(service, stock)
        check_log_lines_have_the_trace_id_of_their_request(store)
        check_timers_distinguish_refusals_from_errors(store)
        check_batch_and_each_of_its_calls_are_observed(store)
        check_transaction_names_are_limited(store)
        check_concurrent_orders_keep_their_traces(store)
        check_broken_observation_handler_changes_no_outcome(store)
        # This check is the last, because its Try stays pending and may be called again.
        assert service.get(f"/buy?form=start&name=order&sku={stock.add_item()}&then=wait")
        assert store.counts()["transaction pending order"] == 1


@pytest.mark.soak
@pytest.mark.parametrize("boot", BOOTS)
def test_java_library_works_without_micrometer(
    boot: str, stock: StockAction, coordinator_url: str
) -> None:
    # Spring's web modules need Micrometer themselves.
    omitted = re.compile("micrometer|actuator|opentelemetry|brave|zipkin|-web|tomcat|servlet|-http")
    jars = [jar for jar in wallet.observed_class_path(boot) if not omitted.search(Path(jar).name)]
    sku = stock.add_item()

    # Without verification, the JVM would not load the classes that a method only mentions.
    options = [f"-Dtrypact.url={coordinator_url}", "-XX:+BytecodeVerificationRemote"]
    with start_store(jars, stock, options, sku):
        assert stock.row(sku) == SOLD
