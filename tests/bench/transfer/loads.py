"""The kinds of handler and the loads of the transfer case."""

from msgspec.structs import replace

from tests.bench.results import TransferLoad
from tests.bench.transfer.accounts import ACCOUNTS

# The argument of the banks -> the name in tables.
HANDLERS = {
    "statement": "statement",
    "plain": "plain",
    "batch": "batch handler",
    "async": "plain, async",
}
WITH_REFERENCE = ("statement", "plain")
# The other journals are measured with the fastest handler, where the journal's share is largest.
OTHER_JOURNALS = {"mariadb": "MariaDB", "mysql": "MySQL"}
CLIENTS = (1, 16, 64)
# With so few receiving accounts, concurrent transfers often lock the same row.
FEW_ACCOUNTS = 100


def loads_of(handler: str) -> list[TransferLoad]:
    """Return the loads of a kind of handler. The two sides of each ratio are neighbours."""
    usual = TransferLoad(handler, CLIENTS[-1], ACCOUNTS)
    sides = (False, True) if handler in WITH_REFERENCE else (False,)
    return [
        *(replace(usual, clients=n, reference=side) for n in CLIENTS for side in sides),
        *(replace(usual, journal=name) for name in OTHER_JOURNALS if handler == "statement"),
        replace(usual, http=True),
        *(replace(usual, receivers=FEW_ACCOUNTS, instances=n) for n in (1, 2)),
        *(replace(usual, clients=n, distant=True) for n in (CLIENTS[0], CLIENTS[-1])),
    ]


def describe(load: TransferLoad) -> str:
    """Return for example "64 clients, 100 accounts, 2 instances"."""
    parts = ["1 client" if load.clients == 1 else f"{load.clients} clients"]
    if load.receivers != ACCOUNTS:
        parts.append(f"{load.receivers} accounts")
    if load.instances > 1:
        parts.append(f"{load.instances} instances")
    if load.distant:
        parts.append("database 1 ms away")
    if load.http:
        parts.append("HTTP")
    if load.journal in OTHER_JOURNALS:
        parts.append(f"{OTHER_JOURNALS[load.journal]} journal")
    return ", ".join(parts)
