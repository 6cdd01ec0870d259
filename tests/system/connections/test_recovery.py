"""Every outgoing connection recovers from every fault without a restart, and logs the cause."""

from dataclasses import replace

import pytest

from tests.system.connections.runner import CELL_MAX_S, run_cells
from tests.system.connections.table import Cell, Fault, Row, all_cells, all_rows, unexplained

pytestmark = pytest.mark.long

CELLS = all_cells()
SAMPLE = [cell for cell in CELLS if cell.fault in cell.row.sample]


def group(name: str, cells: list[Cell], *markers: str) -> object:
    """Return the parameter for cells that run concurrently."""
    programs = {program for cell in cells for program in cell.row.programs}
    names = ["processes", "namespaces", *programs, *markers]
    return pytest.param(cells, id=name, marks=[getattr(pytest.mark, each) for each in names])


@pytest.mark.timeout(2 * CELL_MAX_S)
@pytest.mark.parametrize(
    "cells",
    [
        group("sample", [cell for cell in SAMPLE if "mysql" not in cell.row.programs]),
        *(group(row.name, [c for c in CELLS if c.row is row], "soak") for row in all_rows()),
    ],
)
def test_connection_recovers_and_logs_the_cause(cells: list[Cell]) -> None:
    failures = run_cells(cells)

    assert not failures, "\n\n".join(failures)


def test_table_has_a_test_or_a_reason_in_each_cell() -> None:
    rows = all_rows()

    assert {row.name: faults for row in rows if (faults := unexplained(row))} == {}
    assert len({row.name for row in rows}) == len(rows)


def test_cell_is_unexplained_when_its_reason_is_empty() -> None:
    row = Row("row", start=NotImplemented, causes={}, reasons=dict.fromkeys(Fault, "a reason"))

    assert unexplained(row) == []
    assert unexplained(replace(row, reasons={**row.reasons, Fault.HANG: ""})) == [Fault.HANG]
