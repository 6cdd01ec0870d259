"""`trypact fence`."""

import pytest
from trypact.fence import _routines as routines

from tests.support.cli import run


@pytest.mark.parametrize("dialect", routines.DIALECTS)
async def test_fence_sql_prints_the_script_without_a_coordinator(dialect: str) -> None:
    printed = await run("fence", "sql", dialect)
    goose = await run("fence", "sql", dialect, "--format", "goose")

    assert (printed.code, printed.out, printed.err) == (0, routines.script(dialect), "")
    assert goose.out.startswith("-- +goose Up\n")
