"""The results of a benchmark run, saved as JSON next to the page.

The page and the plots use only these values, so both can be written again without measuring.
"""

from pathlib import Path

import msgspec

PROCESSES = ("coordinator", "client", "participant", "database")


class TransferLoad(msgspec.Struct, frozen=True):
    """A load of the transfer case."""

    handler: str
    clients: int
    # The number of accounts that receive money.
    receivers: int
    # Of each bank.
    instances: int = 1
    # Whether each round trip to the database of a bank takes 1 ms longer.
    distant: bool = False
    # Whether the banks are those without the SDK.
    reference: bool = False
    # Whether the client and the banks use HTTP instead of gRPC.
    http: bool = False
    # The servers of the journal and of the banks.
    journal: str = "postgresql"
    database: str = "postgresql"
    # One of FORMS, or "" for one request that succeeds and waits until it is settled.
    form: str = ""


class Transfer(msgspec.Struct, frozen=True):
    """The result of a load of the transfer case."""

    load: TransferLoad
    # Transfers per second.
    rate: float
    p50_ms: float
    p99_ms: float
    # Process -> milliseconds of CPU per transfer.
    cpu_ms: dict[str, float]


class Comparison(msgspec.Struct, frozen=True):
    """A figure for one transaction, in the last release and in the working tree."""

    load: str
    figure: str
    released: float
    now: float
    ratio_max: float
    # A count hardly depends on the machine, so the run fails if it exceeds its budget.
    is_count: bool = False

    @property
    def has_crept(self) -> bool:
        return self.is_count and self.now / self.released > self.ratio_max


class Load(msgspec.Struct, frozen=True):
    """The result of a closed-loop load: each client runs one transaction at a time."""

    case: str
    # "sqlite" or "postgresql".
    system: str
    clients: int
    # Transactions per second.
    rate: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    # Process -> milliseconds of CPU per 1,000 transactions.
    cpu_ms: dict[str, float]
    # Per transaction; None if the journal does not count them.
    commits: float | None = None
    records: float | None = None
    # Bytes per transaction: PostgreSQL's WAL or SQLite's files.
    journal_bytes: float | None = None


class Recovery(msgspec.Struct, frozen=True):
    """Recovery after `kill -9` with open transactions, in seconds since the restart."""

    journal: str
    in_flight: int
    serving_s: float
    closed_s: float
    # Memory of the coordinator in MiB: after the start, with all transactions open, after recovery.
    idle_mib: float
    in_flight_mib: float
    recovered_mib: float


class Sample(msgspec.Struct, frozen=True):
    """One interval of a soak test."""

    at_s: float
    rate: float
    p50_ms: float
    p99_ms: float
    coordinator_mib: float


class Soak(msgspec.Struct, frozen=True):
    """A long load with samples at regular intervals."""

    journal: str
    clients: int
    seconds: float
    samples: list[Sample]


class Overload(msgspec.Struct, frozen=True):
    """The result of one load of the overload case."""

    # The component that limits the throughput, and its transactions per second.
    subject: str
    capacity: float
    # The offered load, as a multiple of the capacity.
    times: float
    seconds: float
    # Confirmed transactions per second, and the number of admitted ones that have failed.
    rate: float
    failed: int
    p50_ms: float
    p99_ms: float
    # The slowest rejection.
    rejection_ms: float
    # At equal intervals.
    coordinator_mib: tuple[float, ...] = ()


class Burst(msgspec.Struct, frozen=True):
    """The rate at which transactions that were started at once are settled."""

    journal: str
    size: int
    rate: float


class Isolation(msgspec.Struct, frozen=True):
    """The result of a load that runs beside transactions of other participants."""

    journal: str
    load: str
    # The other participants.
    other_load: str
    rate: float
    p50_ms: float
    p99_ms: float
    rejected: int


class Slowdown(msgspec.Struct, frozen=True):
    """The effect of a participant that is ten times slower for some time."""

    journal: str
    seconds: float
    # Transactions of other participants before the slowdown and during it.
    rate_before: float
    p50_ms_before: float
    p99_ms_before: float
    rate: float
    p50_ms: float
    p99_ms: float
    rejected: int
    # Seconds from the end of the slowdown until all transactions are settled.
    settled_s: float


class Table(msgspec.Struct, frozen=True):
    """The result of a case without a type of its own, as text."""

    title: str
    description: str
    columns: list[str]
    rows: list[list[str]]

    @property
    def numeric_columns(self) -> list[bool]:
        """For each column, whether all its cells begin with a digit or a minus sign."""
        return [
            all(row[number][:1] in "0123456789-" for row in self.rows)
            for number in range(len(self.columns))
        ]

    @property
    def markdown(self) -> str:
        """The columns and rows as Markdown."""
        sides = ["---:" if right else "---" for right in self.numeric_columns]
        return "\n".join(f"| {' | '.join(line)} |" for line in [self.columns, sides, *self.rows])


class BenchmarkResults(msgspec.Struct):
    """All results of a run."""

    date: str
    machine: str
    # A warning about the conditions of the run, or "".
    note: str = ""
    transfers: list[Transfer] = []
    # The date, machine and note of the transfers, which can be measured again on their own.
    transfers_run: str = ""
    comparisons: list[Comparison] = []
    # As `transfers_run`.
    comparisons_run: str = ""
    loads: list[Load] = []
    recoveries: list[Recovery] = []
    soaks: list[Soak] = []
    overloads: list[Overload] = []
    # As `transfers_run`.
    overloads_run: str = ""
    bursts: list[Burst] = []
    isolation: list[Isolation] = []
    slowdowns: list[Slowdown] = []
    tables: list[Table] = []
    # Steps that failed, with the error.
    failed: list[str] = []

    def load(self, case: str, system: str, clients: int) -> Load | None:
        """Return the result of a load, or None if it did not run."""
        for one in self.loads:
            if (one.case, one.system, one.clients) == (case, system, clients):
                return one
        return None


def save(results: BenchmarkResults, path: Path) -> None:
    """Write the results as indented JSON with 4 significant digits."""
    data = msgspec.json.decode(msgspec.json.encode(results))
    path.write_bytes(msgspec.json.format(msgspec.json.encode(_rounded(data)), indent=1) + b"\n")


def load(path: Path) -> BenchmarkResults:
    """Read a file written by `save`."""
    return msgspec.json.decode(path.read_bytes(), type=BenchmarkResults)


def _rounded(value: object) -> object:
    if isinstance(value, float):
        return float(f"{value:.4g}")
    if isinstance(value, dict):
        return {key: _rounded(one) for key, one in value.items()}
    if isinstance(value, list):
        return [_rounded(one) for one in value]
    return value
