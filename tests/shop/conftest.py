"""Fixtures of the shop's tests: each runs on several databases."""

import functools
import itertools
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from trypact_shop import seed
from trypact_shop.demo.cluster import ShopCluster
from trypact_shop.demo.processes import Children
from trypact_shop.participants.member.tables import metadata
from trypact_shop.runtime.persistence.database import open_database
from trypact_shop.runtime.process.endpoints import CONSOLE_VARIABLE, QUERY_INTERVAL_VARIABLE
from trypact_shop.v1 import member_pb2

from tests.shop.storefront_user import (
    PASSWORD,
    StorefrontUser,
    register_platform,
    register_seller,
)
from tests.support.servers.kafka import KafkaServer
from tests.support.servers.programs import require
from tests.support.shop.buyer import TIMEOUT, USER_IDS, Buyer, add_users
from tests.support.shop.deployments import (
    CLUSTERS,
    create_database,
    restarted,
)
from tests.support.shop.harnesses import Fixture
from tests.support.shop.participant_harness import ParticipantHarness


@pytest.fixture(scope="session")
def harnesses() -> Iterator[dict[tuple[str, str], ParticipantHarness]]:
    """Harnesses by database and participant, opened once: creating tables takes long."""
    opened: dict[tuple[str, str], ParticipantHarness] = {}
    yield opened
    for harness in opened.values():
        harness.close()


@pytest.fixture(params=["sqlite", "postgresql", "mariadb", "mysql"])
def harness_of(
    request: pytest.FixtureRequest,
    harnesses: dict[tuple[str, str], ParticipantHarness],
    tmp_path_factory: pytest.TempPathFactory,
) -> Callable[[Fixture], ParticipantHarness]:
    """Opens a participant's harness with its initial rows."""

    def opens(setting: Fixture) -> ParticipantHarness:
        key = request.param, setting.name
        if key not in harnesses:
            if request.param in ("sqlite", "browser"):
                url = f"sqlite:///{tmp_path_factory.mktemp(setting.name)}/shop.db"
            else:
                url = create_database(request, request.param)
            harnesses[key] = setting.open(url)
        harnesses[key].clear()
        setting.fill(harnesses[key])
        return harnesses[key]

    return opens


@pytest.fixture(scope="package", params=CLUSTERS)
def cluster(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, processes: None
) -> Iterator[ShopCluster]:
    """The whole shop: a coordinator and all participants, each a process with its database.

    With "servers", the databases are on PostgreSQL and MariaDB in turn, and the carts in Redis.
    With "swapped", each service has the other one of these two servers. With "mysql", all are on
    MySQL. "browser" is a second shop on SQLite, because pages with the goods and orders of all
    other tests are slow to check.
    """
    servers = itertools.cycle(["mysql"] if request.param == "mysql" else ["postgresql", "mariadb"])
    if request.param == "swapped":
        next(servers)

    @functools.cache
    def database_of(name: str) -> str:
        if request.param in ("sqlite", "browser"):
            return ""
        if name == "checkout":
            # Two shops must not share the counter of order numbers.
            has_redis = request.param == "servers"
            return request.getfixturevalue("redis_server").url if has_redis else ""
        return create_database(request, next(servers))

    folder = tmp_path_factory.mktemp("shop")
    with Children(folder) as children:
        made = ShopCluster(children, database_of, with_providers=True)
        made.open()
        members = open_database(database_of("member") or f"sqlite:///{folder}/member.db", metadata)
        add_users(members, USER_IDS)
        members.dispose()
        # Accounts that tests create do not take the ids of the sample data.
        request = member_pb2.RegisterRequest(user_id=20_000, name="user", password=PASSWORD)
        made.member.Register(request, timeout=TIMEOUT)
        yield made
        made.close()


@pytest.fixture(scope="package")
def kafka_server() -> Iterator[KafkaServer]:
    """A Kafka server that stops after the shop's tests, because it uses 3 % of a core when idle."""
    server = KafkaServer()
    yield server
    server.remove()


@pytest.fixture
def no_periodic_query(cluster: ShopCluster) -> Iterator[None]:
    """The payment service searches for lost callbacks only on request."""
    with restarted(cluster, "payment", {QUERY_INTERVAL_VARIABLE: "3600"}):
        yield


@pytest.fixture(scope="package")
def storefront(cluster: ShopCluster) -> str:
    """The URL of the web pages."""
    child = cluster.children.add_storefront(cluster.storefront, cluster.payment_http)
    child.start(cluster.environment() | {CONSOLE_VARIABLE: "http://console.test"})
    return f"http://{child.endpoint}"


@pytest.fixture
def user(storefront: str) -> Iterator[StorefrontUser]:
    """A guest of the web pages."""
    opened = StorefrontUser(storefront)
    yield opened
    opened.http.close()


@pytest.fixture
def seller(cluster: ShopCluster, user: StorefrontUser) -> StorefrontUser:
    """A seller who is signed in to the office, and to the shop as a buyer."""
    user.name = register_seller(cluster)
    user.post("/sign-in", name=user.name, password=PASSWORD, next="/cart")
    return user


@pytest.fixture
def platform(cluster: ShopCluster, storefront: str) -> Iterator[StorefrontUser]:
    """The signed-in platform."""
    opened = StorefrontUser(storefront)
    opened.post("/sign-in", name=register_platform(cluster), password=PASSWORD)
    yield opened
    opened.http.close()


@pytest.fixture
def goods(cluster: ShopCluster) -> Buyer:
    """Goods at 8.00 that no other test orders."""
    return Buyer(cluster)


@pytest.fixture
def sample_shop(cluster: ShopCluster, tmp_path: Path) -> Iterator[str]:
    """The URL of a second storefront, which shows the sample accounts."""
    seed.register(cluster.channels["member"], seed.buyers(1)[0])
    seed.register_staff(cluster.channels["member"])
    with Children(tmp_path) as children:
        child = children.add_storefront("127.0.0.1:0", cluster.payment_http, sample_accounts=True)
        child.start(cluster.environment())
        yield f"http://{child.endpoint}"


@pytest.fixture(scope="module")
def chromium() -> Iterator[Any]:
    """A browser without windows."""
    # The fast tests of this folder run without Playwright.
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=TIMEOUT * 1_000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=require("chromium")[0])
        yield browser
        browser.close()


@pytest.fixture
def open_shop(chromium: Any, storefront: str) -> Iterator[Callable[..., Any]]:
    """Opens the shop with a new session. Its pages may log no errors but the HTTP `statuses`."""
    contexts: list[Any] = []
    errors: list[str] = []

    def opens(path: str = "/", statuses: tuple[int, ...] = (), **options: Any) -> Any:
        def log(message: Any) -> None:
            is_expected = any(f"status of {each}" in message.text for each in statuses)
            if message.type == "error" and not is_expected:
                errors.append(message.text)

        context = chromium.new_context(base_url=storefront, **options)
        context.set_default_timeout(TIMEOUT * 1_000)
        context.on("console", log)
        context.on("weberror", lambda failed: errors.append(str(failed.error)))
        contexts.append(context)
        page = context.new_page()
        page.goto(path)
        return page

    yield opens
    for context in contexts:
        context.close()
    assert errors == []
