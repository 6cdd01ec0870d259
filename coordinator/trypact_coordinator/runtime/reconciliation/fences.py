"""Reads the fences of participants, and repeats single operations there."""

import asyncio
from collections.abc import Collection, Iterable, Sequence

from trypact.protocol.limits import INSPECTED_BRANCHES_MAX

from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.policy import MILLISECOND, SECOND, Policy
from trypact_coordinator.core.reconciliation import row_changed_after
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import (
    Branch,
    Decision,
    Failure,
    FenceStatus,
    Operation,
    Role,
    Transaction,
)
from trypact_coordinator.ports import Clock, FencePage, FenceQuery, LateAnswer, Transport
from trypact_coordinator.runtime.dispatch.dispatcher import Routes, without_endpoint

# The clocks of a participant's instances may differ by this much.
_CLOCK_MARGIN_US = 300 * SECOND
_INSTANCES_TRIED_MAX = 2
_NO_INSTANCE = Unknown("no instance is live", Failure.NO_INSTANCE)


class Reading:
    """What the fences show of some transactions.

    Attributes:
        errors: why a participant's fence was not read.
        cleaned: the branches whose missing row cleanup may have deleted.
        statuses: of the other branches, by xid and branch id.
    """

    def __init__(self) -> None:
        self.errors: dict[str, Unknown] = {}
        self.cleaned: list[tuple[Transaction, Branch]] = []
        self.statuses: dict[tuple[str, str], FenceStatus] = {}

    def of(self, tx: Transaction) -> list[tuple[Branch, FenceStatus]]:
        """Return the branches whose status is known."""
        found = ((b, self.statuses.get((tx.xid, b.spec.id))) for b in tx.branches)
        return [(branch, status) for branch, status in found if status]

    def add(
        self, branches: Iterable[tuple[Transaction, Branch]], page: FencePage, now: int
    ) -> None:
        """Add the answer to a query for these branches, which has arrived at `now`."""
        rows = {(row.xid, row.branch_id, row.action): row.status for row in page.rows}
        # Cleanup may have deleted the rows that last changed until then.
        until = page.cleaned_until + max(now - page.now, 0) + _CLOCK_MARGIN_US
        for tx, branch in branches:
            spec = branch.spec
            status = rows.get((tx.xid, spec.id, spec.action))
            if status is None and page.cleaned_until and row_changed_after(tx, branch) <= until:
                self.cleaned.append((tx, branch))
            else:
                self.statuses[tx.xid, spec.id] = status or FenceStatus.MISSING


class Fences:
    """The fences of all registered participants.

    Args:
        transport: sends the requests. They bypass the dispatcher, because few are in flight.
        routes: finds the instances.
        clock: the journal's time.
        policy: the timeouts of calls.
    """

    def __init__(self, transport: Transport, routes: Routes, clock: Clock, policy: Policy) -> None:
        self._transport = transport
        self._routes = routes
        self._clock = clock
        self._policy = policy

    async def read(
        self,
        transactions: Iterable[Transaction],
        only: str = "",
        skipped: Collection[str] = (),
        timeout_ms: int = 0,
    ) -> Reading:
        """Read the rows of the transactions' branches, of one participant or all but some."""
        wanted: dict[str, list[tuple[Transaction, Branch]]] = {}
        for tx in transactions:
            for branch in tx.branches:
                name = branch.spec.participant
                if only in ("", name) and name not in skipped and branch.role is not Role.NOTICE:
                    wanted.setdefault(name, []).append((tx, branch))
        reading = Reading()
        await asyncio.gather(*(self._read(*each, reading, timeout_ms) for each in wanted.items()))
        return reading

    async def _read(
        self,
        participant: str,
        branches: Sequence[tuple[Transaction, Branch]],
        reading: Reading,
        timeout_ms: int,
    ) -> None:
        for first in range(0, len(branches), INSPECTED_BRANCHES_MAX):
            part = branches[first : first + INSPECTED_BRANCHES_MAX]
            keys = tuple((tx.xid, branch.spec.id) for tx, branch in part)
            page = await self.inspect(FenceQuery(participant, keys), timeout_ms)
            if isinstance(page, Unknown):
                reading.errors[participant] = page
                return
            reading.add(part, page, self._clock.now())

    async def inspect(self, query: FenceQuery, timeout_ms: int = 0) -> FencePage | Unknown:
        """Send a query to an instance of its participant, and after an error to a second one."""
        page: FencePage | Unknown = _NO_INSTANCE
        timeout_ms = timeout_ms or self._policy.call_timeout_ms
        route, now = self._routes.route(query.participant), self._clock.now()
        endpoints = [route.next_endpoint(now) for _ in range(_INSTANCES_TRIED_MAX) if route]
        for endpoint in dict.fromkeys(filter(None, endpoints)):
            page = await self._transport.inspect(query, endpoint, timeout_ms)
            if isinstance(page, FencePage):
                break
        return page

    async def call(
        self, tx: Transaction, branch: Branch, operation: Operation, result: bytes | None = None
    ) -> Answer:
        """Send an operation that the branch has received before; return the answer.

        If a `result` is given, a handler that returns another one must commit nothing.
        """
        for _ in range(_INSTANCES_TRIED_MAX):
            answer = await self._call_once(tx, branch, operation, result)
            # After a restore, the instance that was killed for it may still count as live.
            if not (isinstance(answer, Unknown) and answer.unavailable):
                break
        return answer

    async def _call_once(
        self, tx: Transaction, branch: Branch, operation: Operation, result: bytes | None
    ) -> Answer:
        route, now = self._routes.route(branch.spec.participant), self._clock.now()
        endpoint = route.next_endpoint(now, branch.spec) if route else None
        if endpoint is None:
            return without_endpoint(route, branch.spec, now)
        timeout_us, spec = self._policy.call_timeout_us(branch.spec.action), tx.spec
        is_try = operation is Operation.TRY
        precedes_decision = is_try and branch.role is not Role.RETRIABLE
        call = Call(
            xid=tx.xid,
            branch=branch.spec,
            operation=operation,
            attempt=branch.attempt + 1,
            decision=Decision.UNDECIDED if precedes_decision else tx.decision,
            timeout_ms=timeout_us // MILLISECOND,
            not_after=now + timeout_us if is_try else 0,
            trace_parent=spec.trace_parent,
            metadata=spec.metadata,
            initiator=spec.initiator,
            is_replay=True,
            first_result=result,
        )
        answered: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()

        def on_answer(_: Call, answer: Answer | LateAnswer) -> None:
            if not (answered.done() or isinstance(answer, LateAnswer)):
                answered.set_result(answer)

        self._transport.send(call, endpoint, on_answer)
        answer = await answered
        if route and isinstance(answer, Unknown) and answer.unavailable:
            route.on_unreachable(endpoint)
        return answer
