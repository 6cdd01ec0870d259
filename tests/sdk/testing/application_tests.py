"""The tests of an application that has installed only `trypact[testing,sqlalchemy]`.

tests/sdk/test_without_extras.py and tools/try_dist.sh run this file in such an environment.
"""

import asyncio
import pkgutil
from collections.abc import Callable
from importlib import import_module
from importlib.metadata import entry_points
from importlib.util import find_spec
from pathlib import Path

import pytest
from trypact import Participant, tcc, testing
from trypact.fence import SqlAlchemyFence, sqlite_engine
from trypact_coordinator.testing.conformance.cases import WAIVERS


class Reserve:
    def try_(self, call: object, connection: object) -> None: ...

    def confirm(self, call: object, connection: object) -> None: ...

    def cancel(self, call: object, connection: object) -> None: ...


@pytest.fixture
def stock(tmp_path: Path) -> Participant:
    fence = SqlAlchemyFence(sqlite_engine(tmp_path / "stock.db"))
    fence.create_tables()
    participant = Participant("stock", fence=fence)
    participant.tcc("reserve", handler=Reserve)
    return participant


def test_kit_is_importable_without_the_libraries_of_the_server() -> None:
    assert not any(map(find_spec, ["asyncmy", "grpc_health", "psycopg", "uvicorn"]))
    for name in ("trypact.testing", "trypact_coordinator.testing"):
        for module in pkgutil.walk_packages(import_module(name).__path__, f"{name}."):
            import_module(module.name)


@pytest.mark.asyncio
async def test_environment_confirms_an_order(
    trypact_env: Callable[..., testing.Environment], stock: Participant
) -> None:
    async with trypact_env(stock) as env:
        assert (await env.execute("order", [tcc("stock.reserve", {})])).confirmed
        await testing.assert_atomic(env)


@pytest.mark.asyncio
async def test_conformance_command_runs_its_cases(
    stock: Participant, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    main = entry_points(group="console_scripts")["trypact"].load()
    async with stock.serve() as server:
        command = ["trypact", "conformance", server.endpoint, "stock.reserve", "--payload={}"]
        monkeypatch.setattr("sys.argv", command + [f"--waive={name}" for name in WAIVERS])

        assert await asyncio.to_thread(main) == 0

    assert "passed" in capsys.readouterr().out
