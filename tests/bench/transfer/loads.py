"""The SQL, the kinds of handler and the loads of the transfer."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from tests.bench.results import TransferLoad
from tests.support.servers.programs import PROGRAMS, find

ACCOUNTS = 10_000
MONEY = 1_000_000_000
AMOUNT = 5
# Bank -> operation -> its statement.
SQL = {
    "debit": {
        "try": "UPDATE account SET free = free - :n, held = held + :n"
        " WHERE id = :id AND free >= :n",
        "confirm": "UPDATE account SET held = held - :n WHERE id = :id",
        "cancel": "UPDATE account SET free = free + :n, held = held - :n WHERE id = :id",
    },
    "credit": {
        "try": "UPDATE account SET held = held + :n WHERE id = :id",
        "confirm": "UPDATE account SET free = free + :n, held = held - :n WHERE id = :id",
        "cancel": "UPDATE account SET held = held - :n WHERE id = :id",
    },
}
# The values of a load's fields -> their names in tables.
HANDLERS = {
    "counter": "counter",
    "statement": "statement",
    "batch": "batch handler",
    "plain": "plain",
    "async": "plain, async",
    "session": "plain, ORM session",
    "django": "plain, Django",
    "go": "Go over HTTP",
    "spring": "Spring over HTTP",
    "typescript": "TypeScript over HTTP",
}
FORMS = {
    "interactive": "interactive",
    "decided": '`wait_until="decided"`',
    "refusals": "10 % refused",
    "saga": "saga",
    "ordered": "with `after`",
    "hot": "hot row",
    "sold_out": "sold out",
    "sold_out_ordered": "sold out, with `after`",
}
# The forms whose transfers all debit one account, and those whose credit waits for the debit.
HOT_FORMS = ("hot", "sold_out", "sold_out_ordered")
ORDERED_FORMS = ("ordered", "sold_out_ordered")
REFUSED_OF_TEN = {"refusals": 1, "sold_out": 9, "sold_out_ordered": 9}
DATABASES = {"postgresql": "PostgreSQL", "mysql": "MySQL", "mariadb": "MariaDB"}
# With so few receiving accounts, concurrent transfers often lock the same row.
FEW_ACCOUNTS = 100
USUAL = TransferLoad("statement", 64, ACCOUNTS)
# The handlers that are plain functions in Python.
FUNCTIONS = ("plain", "async", "session", "django")

# Each kind of handler on PostgreSQL, with 64 clients. Only the case `blocks` can warm up a JVM.
KINDS = [replace(USUAL, handler=name) for name in HANDLERS if name not in ("spring", "typescript")]
MAIN = [replace(load, clients=n) for n in (64, 1) for load in KINDS]
# The loads of the case `handlers`. Each is next to its baseline, so that their turns are too.
COMPARED_LOADS = [
    replace(USUAL, handler=name, database=database)
    for database in ("postgresql", "mysql")
    for name in ("counter", "statement")
]
# The loads of the case `blocks`.
BLOCK_LOADS = [
    replace(USUAL, handler=handler, form=form)
    for handler in ("spring", "plain")
    for form in ("", "interactive")
]
# The banks of the case `libraries`.
LIBRARY_BANKS = [
    replace(USUAL, handler=handler, database=database)
    for database in ("postgresql", "mysql")
    for handler in ("go", "spring")
]
TYPESCRIPT_BANKS = [
    replace(USUAL, handler="typescript", database=database) for database in ("postgresql", "mysql")
]
# The banks of the case `plain`.
PLAIN_BANKS = [replace(USUAL, handler=handler) for handler in ("go", "spring", "plain")]
# The banks of the case `refusals`.
REFUSAL_BANKS = [replace(USUAL, handler=handler) for handler in ("go", "plain")]
# The loads that also run with the code of the last release.
RELEASE_LOADS = [
    replace(USUAL, database="mysql"),
    replace(USUAL, database="mariadb"),
    USUAL,
    replace(USUAL, handler="go"),
    *(replace(USUAL, handler=handler) for handler in FUNCTIONS),
    replace(USUAL, handler="plain", database="mariadb"),
]


def _further() -> Iterator[TransferLoad]:
    for database in ("mysql", "mariadb"):
        for handler in ("counter", "statement", "batch", "plain", "go"):
            yield replace(USUAL, handler=handler, database=database)
    yield from (replace(USUAL, form=form) for form in ("interactive", "decided", "refusals"))
    yield from (replace(USUAL, form=form, clients=1) for form in ("interactive", "decided"))
    yield replace(USUAL, handler="plain", form="refusals")
    # With the fastest handler, the journal's share is largest.
    yield from (replace(USUAL, journal=journal) for journal in ("mysql", "mariadb"))
    for usual in (USUAL, replace(USUAL, handler="plain")):
        yield replace(usual, http=True)
        yield from (replace(usual, clients=n, distant=True) for n in (64, 1))
        yield from (replace(usual, clients=n, reference=True) for n in (64, 1))
    handlers = (replace(USUAL, handler=handler) for handler in ("statement", "batch", "plain"))
    for usual in (*handlers, replace(USUAL, database="mysql")):
        yield from (replace(usual, receivers=FEW_ACCOUNTS, instances=n) for n in (1, 2))


LOADS = [*MAIN, *_further()]


def library_loads(banks: TransferLoad) -> list[TransferLoad]:
    """Return the loads for one of LIBRARY_BANKS."""
    loads = [replace(banks, form=form) for form in ("", "hot", "saga", "sold_out")]
    if banks.database == USUAL.database:
        loads.append(replace(banks, form="sold_out_ordered"))
        loads.append(replace(banks, form="ordered", clients=1))
    return [*loads, replace(banks, clients=1)]


def installed(loads: Iterable[TransferLoad]) -> list[TransferLoad]:
    """Leave out the loads for which Go, Maven, Node, MySQL or MariaDB is missing."""
    missing = {name for name in PROGRAMS if not find(name)}
    if "maven" in missing:
        missing.add("spring")
    if "node" in missing:
        missing.add("typescript")
    return [one for one in loads if not missing & {one.handler, one.database, one.journal}]


def baseline(load: TransferLoad) -> TransferLoad | None:
    """Return the same load as one request, or with statements for a counter."""
    if load.form == "interactive":
        return replace(load, form="")
    return replace(load, handler="statement") if load.handler == "counter" else None


def title(load: TransferLoad) -> str:
    """Return for example "statement, interactive"."""
    form = f", {FORMS[load.form]}" if load.form else ""
    return HANDLERS[load.handler] + form + (" (reference)" if load.reference else "")


def describe(load: TransferLoad) -> str:
    """Return for example "64 clients, banks on MySQL, 100 accounts, 2 instances"."""
    clients = "1 client" if load.clients == 1 else f"{load.clients} clients"
    parts = [clients]
    if load.database != USUAL.database:
        parts.append(f"banks on {DATABASES[load.database]}")
    if load.receivers != ACCOUNTS:
        parts.append(f"{load.receivers} accounts")
    if load.instances > 1:
        parts.append(f"{load.instances} instances")
    if load.distant:
        parts.append("database 1 ms away")
    if load.http:
        parts.append("HTTP")
    if load.journal != USUAL.journal:
        parts.append(f"journal on {DATABASES[load.journal]}")
    return ", ".join(parts)
