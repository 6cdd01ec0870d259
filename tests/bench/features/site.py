"""The processes of the case `features`, and the meter of their CPU."""

import contextlib
import resource
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from trypact.v1 import admin_pb2
from trypact_coordinator.admin_client import AdminClient
from trypact_coordinator.journal.search_index import BLOCK_TRANSACTIONS

from tests.bench.features import services
from tests.bench.host_info import cpu_ms
from tests.bench.processes import Processes
from tests.bench.results import Cost
from tests.bench.transfer.system import READY, Deployment
from tests.support.repository import ROOT
from tests.support.routines import Session
from tests.support.servers.process import ServerProcess, free_address
from tests.support.waiting import SECONDS_MAX, until, wait_until

_POLL_SECONDS = 0.05
_WAL = "SELECT pg_wal_lsn_diff(pg_current_wal_insert_lsn(), '0/0')"


class Site(Deployment):
    """A coordinator with its console, and the participants that a load has started."""

    def __init__(
        self,
        processes: Processes,
        stack: contextlib.ExitStack,
        journal: str = "postgresql",
        tree: Path = ROOT,
        options: Sequence[str] = (),
    ) -> None:
        console = free_address()
        arguments = ("--console-listen", console, *options)
        super().__init__(processes, stack, journal, tree, arguments=arguments)
        self.address, self.url = self._address, self._environment["TRYPACT_URL"]
        self.console_url = f"http://{console}"
        # While this file exists, the shop refuses its Confirms.
        self.broken = self._folder / "broken"
        # The result of each `measured` block.
        self.costs: list[Cost] = []
        # How long the last request for the metrics has taken.
        self.metrics_seconds = 0.0
        self._server = processes.server(journal)
        self._services: list[ServerProcess] = []
        self._service_url = ""

    def start_service(self, name: str, size: int = 0) -> None:
        """Start a function of `services` on a new database, and wait for its registration."""
        self._service_url = url = self._stack.enter_context(self._processes.journal("postgresql"))
        command = [*self._python(services.__name__), name, url, self._address, str(size)]
        process = self._start(*command, **{services.BROKEN: str(self.broken)})
        process.wait_for(services.READY)
        self._services.append(process)

    def in_fence(self, sql: str) -> None:
        """Execute a statement in the database of the last service."""
        with contextlib.closing(Session(self._service_url, autocommit=True)) as session:
            session.execute(sql)

    def set_rate(self, participant: str, per_second: float | None) -> None:
        """Pause a participant with 0, and resume it with None."""
        request = admin_pb2.SetRateLimitRequest(participant=participant, per_second=per_second)
        with contextlib.closing(AdminClient(self.address, "benchmark", 60_000, None)) as client:
            client.call(request, ())

    def check_after_restart(self, items: float) -> None:
        """Measure the check of the fences. Their services stand still until the start is over."""
        query = "SELECT content FROM objects WHERE kind = 'unread'"
        self.stop_coordinator()
        for service in self._services:
            service.signal(signal.SIGSTOP)
        serve = ("serve", "--listen", self.address, "--journal", self.journal_url)
        self._coordinator = self._start(*self._python("trypact_coordinator.cli"), *serve)
        self._coordinator.wait_for(READY)
        assert b"since" in self._journal.execute(query)[0][0]
        with self.measured(items):
            for service in self._services:
                service.signal(signal.SIGCONT)
            wait_until(
                lambda: b"since" not in self._journal.execute(query)[0][0], period_s=_POLL_SECONDS
            )
        assert "lost history" not in self._coordinator.output

    def command(self, *arguments: str) -> str:
        """Run `trypact`, and return its output."""
        return self._cli(*arguments)

    def stop_coordinator(self) -> None:
        self._coordinator.stop()

    def count(self, condition: str) -> int:
        """Return the number of the journal's transactions that satisfy a condition in SQL."""
        ((count,),) = self._journal.execute(f"SELECT count(*) FROM transactions WHERE {condition}")
        return count

    async def until_indexed(self, rows: int) -> None:
        """Wait until the search index has all but the newest block of this many transactions."""
        query = "SELECT coalesce(sum(transaction_count), 0) FROM search_index WHERE bucket = 0"
        await until(
            lambda: self._journal.execute(query)[0][0] >= rows - BLOCK_TRANSACTIONS,
            seconds_max=600,
            period_s=1.0,
        )

    def analyze(self) -> None:
        """Do at once what the server does some time after many rows were written."""
        is_postgresql = self._journal.is_postgresql
        self._journal.execute("VACUUM ANALYZE" if is_postgresql else "ANALYZE TABLE transactions")

    async def until_closed(self) -> None:
        query = "SELECT xid FROM transactions WHERE due_at IS NOT NULL LIMIT 1"
        try:
            await until(
                lambda: not self._journal.execute(query),
                seconds_max=4 * SECONDS_MAX,
                period_s=_POLL_SECONDS,
            )
        except TimeoutError as error:
            ((xid,),) = self._journal.execute(query)
            error.add_note(self._coordinator.output[-2000:])
            error.add_note(self.command("tx", "explain", xid, "--server", self.address))
            raise

    @contextlib.contextmanager
    def measured(self, items: float = 1) -> Iterator[None]:
        """Add the cost of the block to `costs`, divided by its number of items."""
        # Reading the other processes takes CPU itself, so it lies outside of this process's share.
        others_ms, written = self._others_ms(), self._written_bytes()
        own_ms, began = _own_ms(), time.perf_counter()
        yield
        seconds, own_ms = time.perf_counter() - began, _own_ms() - own_ms
        used_ms = own_ms + self._others_ms() - others_ms
        written = self._written_bytes() - written
        self.costs.append(Cost(used_ms / items, items / seconds, written / items))

    def _others_ms(self) -> float:
        own = (self._coordinator, *self._services)
        return sum(cpu_ms(each.pid) for each in own) + server_ms(self._server.pid)

    def _written_bytes(self) -> int:
        return int(self._journal.execute(_WAL)[0][0]) if self._journal.is_postgresql else 0


def server_ms(pid: int) -> float:
    """Return the CPU of a server with its sessions or workers."""
    # The CPU of the children that have ended is in the server's fields `cutime` and `cstime`.
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return cpu_ms(pid, with_children=True) + 10 * (int(fields[13]) + int(fields[14]))


def _own_ms() -> float:
    """Return the CPU of this process, which has the clients, and of the commands it has run."""
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    return (time.process_time() + commands.ru_utime + commands.ru_stime) * 1000
