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
    # One of FORMS, or "" for one TCC request that succeeds and waits until it is settled. The
    # comparison with other systems adds "restate".
    form: str = ""
    # Whether the banks in Go or Spring have batch handlers.
    batches: bool = False


class Transfer(msgspec.Struct, frozen=True):
    """The result of a load of the transfer case."""

    load: TransferLoad
    # Transfers per second.
    rate: float
    p50_ms: float
    p99_ms: float
    # Process -> milliseconds of CPU per transfer.
    cpu_ms: dict[str, float]


class LibraryTransfer(msgspec.Struct, frozen=True):
    """The results of a load in Go or Spring, with plain handlers and with batch handlers."""

    plain: Transfer
    batch: Transfer
    # The median ratio of the rates of a round.
    batch_to_plain: float


class ComparedTransfer(msgspec.Struct, frozen=True):
    """The results of a load in a release and in the working tree."""

    released: Transfer
    now: Transfer
    # The median ratio of the rates of a round.
    ratio: float


class LibraryComparison(msgspec.Struct, frozen=True):
    """The results of a load in Go or Spring, in the last release and in the working tree."""

    # The version of that release.
    release: str
    plain: ComparedTransfer
    batch: ComparedTransfer


class CountedTransfer(msgspec.Struct, frozen=True):
    """The result of a load, with the counts for one of its transfers that runs alone."""

    transfer: Transfer
    # From the initiator to the coordinator.
    requests: int
    # From the coordinator to its journal.
    statements: int


class Ratio(msgspec.Struct, frozen=True):
    """A load as a multiple of its baseline: the median of the rounds in which both took turns."""

    load: TransferLoad
    baseline: TransferLoad
    rate: float
    # Of all processes.
    cpu: float


class BasketLoad(msgspec.Struct, frozen=True):
    """A load of the basket case."""

    # "counter", "statement", "batch" or "plain".
    handler: str
    # The server of the stock.
    database: str
    lines: int
    # The orders that have a sold-out line.
    refused_percent: int


class Basket(msgspec.Struct, frozen=True):
    """The result of a load of the basket case. Its costs are those of one order."""

    load: BasketLoad
    # Confirmed and refused orders per second.
    rate: float
    # To the database of the stock.
    round_trips: float
    # Of all processes.
    cpu_ms: float


class CheckoutLoad(msgspec.Struct, frozen=True):
    """A load of the checkout case."""

    # "trypact", "unprotected" or "DBOS".
    system: str
    # "def" or "async".
    view: str
    clients: int
    # Whether nine of ten orders are refused, and trypact's payment is `after` its stock.
    is_sold_out: bool
    # The kind of trypact's payment: "tcc", with an empty Confirm, or "saga".
    wallet: str = "tcc"
    # Whether the order service contains the stock, the wallet and trypact's coordinator.
    is_one_process: bool = False


class Checkout(msgspec.Struct, frozen=True):
    """The result of a load of the checkout case."""

    load: CheckoutLoad
    # Placed and refused orders per second.
    rate: float
    p50_ms: float
    p99_ms: float
    # Process -> milliseconds of CPU per order.
    cpu_ms: dict[str, float]
    # For trypact: another system -> the rate as a multiple of that system's rate.
    ratios: dict[str, float] = {}


class Saga(msgspec.Struct, frozen=True):
    """The result of a system in the comparison with the alternatives."""

    system: str
    clients: int
    # Sagas per second in each turn, sorted.
    rates: list[float]
    p50_ms: float

    @property
    def rate(self) -> float:
        return self.rates[len(self.rates) // 2]


class Comparison(msgspec.Struct, frozen=True):
    """A figure for one transaction, in the last release and in the working tree."""

    load: str
    figure: str
    released: float
    now: float
    # Whether it is a count, which hardly depends on the machine, or else CPU time.
    is_count: bool = False

    @property
    def ratio(self) -> float:
        return self.now / self.released


class ComparedRate(msgspec.Struct, frozen=True):
    """The transactions per second of a load, in the last release and in the working tree."""

    load: str
    # The version of that release.
    release: str
    released: float
    now: float

    @property
    def ratio(self) -> float:
        return self.now / self.released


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
    # Process -> microseconds of CPU per transaction.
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
    # New transactions per second of the same coordinator after the recovery.
    capacity: float

    @property
    def rate(self) -> float:
        """Recovered transactions per second, without the start of the process."""
        return self.in_flight / (self.closed_s - self.serving_s)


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
    # The offered load: as a multiple of the capacity before it began, and per second.
    times: float
    offered: float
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


class Backlog(msgspec.Struct, frozen=True):
    """The result of relaying a backlog of events. Its costs are those of one event."""

    events: int
    keys: int
    rate: float
    relay_ms: float
    coordinator_ms: float
    database_ms: float


class Cost(msgspec.Struct, frozen=True):
    """The cost of one item of a load, such as a branch or a page."""

    # Of all processes.
    cpu_ms: float
    # Items per second.
    rate: float
    # The write-ahead log of the journal and the participants, if that is measured.
    log_bytes: float = 0.0


class Scaling(msgspec.Struct, frozen=True):
    """The costs of a feature at its usual size, and at ten times that size."""

    feature: str
    interface: str
    item: str
    # What `size` counts, unless it is the items.
    unit: str
    size: int
    usual: Cost
    large: Cost
    # The median ratio of the CPU at the two sizes, over the rounds.
    ratio: float


class Isolation(msgspec.Struct, frozen=True):
    """The result of a load that runs beside transactions of other participants."""

    others: str
    # The arrivals per second at which the latencies are measured.
    arrivals: float
    p50_ms: float
    p99_ms: float
    # Of closed-loop clients.
    rate: float


class Table(msgspec.Struct, frozen=True):
    """The figures of a case."""

    title: str
    columns: list[str]
    rows: list[list[str]]
    # The texts above and below the table on the page. The method of a case is in methods.toml.
    description: str = ""
    notes: str = ""

    @property
    def numeric_columns(self) -> list[bool]:
        """For each column, whether all its cells begin with a digit, "-" or "("."""
        return [
            all(row[number][:1] in "0123456789-(" for row in self.rows)
            for number in range(len(self.columns))
        ]

    @property
    def markdown(self) -> str:
        """The columns and rows as Markdown."""
        sides = ["---:" if right else "---" for right in self.numeric_columns]
        return "\n".join(f"| {' | '.join(line)} |" for line in [self.columns, sides, *self.rows])


class BenchmarkResults(msgspec.Struct):
    """All results of a run."""

    # Case -> the date and the machine of its run. Each case can be measured again on its own.
    runs: dict[str, str] = {}
    sagas: list[Saga] = []
    transfers: list[Transfer] = []
    ratios: list[Ratio] = []
    libraries: list[LibraryTransfer] = []
    library_comparisons: list[LibraryComparison] = []
    typescript: list[LibraryTransfer] = []
    refusals: list[ComparedTransfer] = []
    plain_handlers: list[ComparedTransfer] = []
    blocks: list[CountedTransfer] = []
    block_ratios: list[Ratio] = []
    baskets: list[Basket] = []
    checkouts: list[Checkout] = []
    one_process_checkouts: list[Checkout] = []
    rates: list[ComparedRate] = []
    comparisons: list[Comparison] = []
    # The version that the comparisons use.
    last_release: str = ""
    loads: list[Load] = []
    coordinators: list[list[str]] = []
    bursts: list[Burst] = []
    backlogs: list[Backlog] = []
    features: list[Scaling] = []
    # The rate of a bulk retry, as a multiple of its rate in 0.8.0.
    bulk_gain: float | None = None
    overloads: list[Overload] = []
    isolation: list[Isolation] = []
    recoveries: list[Recovery] = []
    soaks: list[Soak] = []
    # Case -> the name of a budget -> its value in each round.
    rounds: dict[str, dict[str, list[float]]] = {}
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
