"""Parts for the tests of the runner, whose processes cannot import a test module."""

import signal

from tests.system.soak.suites import Extent, Table

TABLE = Table("Sample", "A suite that passes.", ["runs"], [["1"]])


def passes(extent: Extent) -> Table:
    return TABLE


def fails(extent: Extent) -> Table:
    raise AssertionError("an invariant is violated")


def hangs(extent: Extent) -> None:
    signal.pause()
