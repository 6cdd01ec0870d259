"""Services that call services, and the runs of their blocks, for the model and the simulator.

`Run` does what a library does, without I/O: it numbers its calls and lists the successful ones.
It also keeps the facts by which invariant I13 is judged, and which the coordinator never receives.
"""

from dataclasses import dataclass
from typing import NamedTuple, Self

from trypact_coordinator.core.events import CallEnded, CommitRequested
from trypact_coordinator.core.transaction import Transaction


class Reserve(NamedTuple):
    """A step that tries one branch. The name of its work is the last part of the branch id."""

    work: str


class Call(NamedTuple):
    """A step that calls a service and propagates the transaction."""

    service: "Service"
    # After an error, the caller reserves the service's work itself instead of failing.
    has_fallback: bool = False


Steps = tuple[Reserve | Call, ...]


@dataclass(frozen=True, eq=False)
class Service:
    """An initiator or a called service. Each run takes one of the variants of its block.

    All variants do the same work, but they can make other calls, or make them in another order.
    """

    name: str
    variants: tuple[Steps, ...]
    # Otherwise it responds with a success and sends no request to the coordinator.
    joins: bool = True

    @property
    def work(self) -> list[str]:
        """The work that one request stands for, including that of further calls, sorted."""
        work = []
        for step in self.variants[0]:
            work += step.service.work if isinstance(step, Call) else [step.work]
        return sorted(work)


def service(name: str, *variants: Steps, joins: bool = True) -> Service:
    """Return a service with these variants of its block."""
    return Service(name, variants, joins)


# It can stop between its two branches.
BANK = service("bank", (Reserve("debit"), Reserve("credit")))
STOCK = service("stock", (Reserve("goods"),))
PRICES = service("prices", ())
CATALOG = service("catalog", (), joins=False)
OLD_BANK = service("old bank", (Reserve("debit"),), joins=False)


class Run(NamedTuple):
    """One execution of a block: that of the initiator, or one delivery of a call."""

    # Unique among all runs.
    name: str
    # The steps that remain.
    steps: Steps
    # The headers of the incoming call; empty for the initiator.
    call_id: str = ""
    caller_run_id: str = ""
    branch_ids: tuple[str, ...] = ()
    # The calls that it takes for a success.
    call_ids: tuple[str, ...] = ()
    calls_made: int = 0
    # Whether one of these successes was not the response of a service that joined and finished.
    has_false_success: bool = False

    @property
    def id(self) -> str:
        """The id that the run sends with its calls and with its last request."""
        return self.name

    @property
    def next_call_id(self) -> str:
        """The id of the call that is the next step, which depends only on its position."""
        return self.id_of(f"call-{self.calls_made + 1}" if self.calls_made else "call")

    def id_of(self, name: str) -> str:
        """Return the id of a branch or call of this run."""
        return f"{self.call_id}/{name}" if self.call_id else name

    def delivery(self, name: str, steps: Steps) -> "Run":
        """Return the run that one delivery of the next call starts."""
        return Run(name, steps, self.next_call_id, self.id)

    def after_try(self, branch_id: str) -> Self:
        """Return the run after a successful Try."""
        return self._replace(steps=self.steps[1:], branch_ids=(*self.branch_ids, branch_id))

    def after_success(self, *, is_false: bool) -> Self:
        """Return the run after a successful response to its call."""
        return self._replace(
            steps=self.steps[1:],
            call_ids=(*self.call_ids, self.next_call_id),
            calls_made=self.calls_made + 1,
            has_false_success=self.has_false_success or is_false,
        )

    def after_error(self) -> Self | None:
        """Return the run after an error response to its call, or None if the run fails."""
        call = self.steps[0]
        assert isinstance(call, Call)
        if not call.has_fallback:
            return None
        fallback = tuple(map(Reserve, call.service.work))
        return self._replace(steps=fallback + self.steps[1:], calls_made=self.calls_made + 1)

    def last_request(self) -> CallEnded | CommitRequested:
        """Return the EndCall of a joined service, or the Commit of the initiator."""
        if not self.call_id:
            return CommitRequested((), self.branch_ids, self.call_ids, self.id)
        return CallEnded(self.call_id, self.branch_ids, self.call_ids, self.id, self.caller_run_id)


def work_of(tx: Transaction) -> list[str]:
    """Return the work of all branches of a transaction, sorted and with its repetitions."""
    return sorted(branch.spec.id.rpartition("/")[2] for branch in tx.branches)
