"""Parts for the tests of the results, whose processes cannot import a test module."""

from tests.system.soak.suites import Extent, Table

TABLE = Table("Sample", "A suite that passes.", ["runs"], [["1"]])


def passes(extent: Extent) -> Table:
    return TABLE


def fails(extent: Extent) -> Table:
    raise AssertionError("an invariant is violated")
