"""A service in TypeScript is its own participant, beside slow queries and a locked table."""

import json

import pytest

from tests.sdk.languages.builds import TS_RECIPES, typescript_recipes_command
from tests.support.language_services import TOOL_SECONDS_MAX, connect, install_fence, run_tool

pytestmark = [pytest.mark.node, pytest.mark.processes, pytest.mark.timeout(TOOL_SECONDS_MAX)]

LAYERS = ("driver", "drizzle", "kysely", "prisma", "typeorm")
ORDERS = 500


@pytest.mark.soak
@pytest.mark.parametrize("layer", LAYERS)
@pytest.mark.parametrize("server", ["postgres", "mariadb"])
def test_typescript_service_confirms_all_orders_when_it_is_busy(
    server: str, layer: str, coordinator_url: str, request: pytest.FixtureRequest
) -> None:
    url: str = request.getfixturevalue(f"{server}_url")
    install_fence(url)
    command = [*typescript_recipes_command("own-handlers"), str(ORDERS), layer]
    variables = {"DATABASE_URL": url, "TRYPACT_URL": coordinator_url}
    with connect(url) as run, connect(url) as locker:
        run("CREATE TABLE taken (xid VARCHAR(64))")
        run("CREATE TABLE reports (id INT)")
        locker("BEGIN")
        locker("LOCK TABLE reports" if server == "postgres" else "LOCK TABLES reports WRITE")

        endings = json.loads(run_tool(command, TS_RECIPES, variables))

        assert list(endings.values()) == ["confirmed"] * ORDERS
        assert sorted(xid for (xid,) in run("SELECT xid FROM taken")) == sorted(endings)
