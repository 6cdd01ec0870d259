"""Orders in TypeScript hold a connection while they wait for a Try of their own service."""

import json
from collections.abc import Callable, Iterator, Sequence

import pytest

from tests.sdk.languages.builds import TS_RECIPES, typescript_recipes_command
from tests.support.language_services import (
    TOOL_SECONDS_MAX,
    connect,
    execute,
    install_fence,
    run_tool,
)
from tests.support.servers.process import free_address, start_coordinator

pytestmark = [pytest.mark.node, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

LAYERS = ("driver", "drizzle", "kysely", "prisma", "typeorm")
REMEDY = "Give the Participant a pool or an ORM client of its own"
ORDERS = 500

# Takes "shared" or "own" and the data layers, and returns how the order of each xid has ended.
PlaceOrders = Callable[[str, Sequence[str]], dict[str, str]]


@pytest.fixture
def url(server: str, request: pytest.FixtureRequest) -> str:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    execute(url, "CREATE TABLE taken (xid VARCHAR(64) PRIMARY KEY)")
    return url


@pytest.fixture
def place_orders(url: str) -> Iterator[PlaceOrders]:
    command = typescript_recipes_command("own-handlers")
    address = free_address()
    coordinator, _ = start_coordinator("memory:", arguments=("--http-listen", address))
    variables = {"DATABASE_URL": url, "TRYPACT_URL": f"http://{address}"}
    yield lambda pools, layers: json.loads(
        run_tool([*command, pools, str(ORDERS), *layers], TS_RECIPES, variables)
    )
    coordinator.kill()


def taken(url: str) -> set[str]:
    with connect(url) as run:
        return {xid for (xid,) in run("SELECT xid FROM taken")}


@pytest.mark.parametrize("server", ["postgres", "mariadb"])
def test_orders_on_a_shared_pool_fail_with_the_remedy(place_orders: PlaceOrders, url: str) -> None:
    endings = place_orders("shared", LAYERS)

    failures = {xid: ending for xid, ending in endings.items() if ending != "confirmed"}
    assert {xid.split("-")[0] for xid in failures} == set(LAYERS)
    # An order that waits for its deadline fails without the remedy.
    assert [ending for ending in failures.values() if REMEDY not in ending] == []
    assert set(endings) - set(failures) <= taken(url)


@pytest.mark.soak
@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.parametrize("server", ["postgres", "mariadb"])
def test_orders_are_confirmed_when_the_participant_has_its_own_pool(
    place_orders: PlaceOrders, url: str, layer: str
) -> None:
    endings = place_orders("own", [layer])

    assert list(endings.values()) == ["confirmed"] * ORDERS
    assert taken(url) == set(endings)
