"""Starts new transactions, or joins the existing transaction if the request is a duplicate.

A request whose transaction exists is never rejected, because its initiator would conclude that
nothing has happened. So before any rejection the xid is looked up in the journal, unless the client
states that it has just generated the xid.

A request also waits here while a participant's instances are starting and have not yet responded.
If its transaction were started and they never responded, the initiator would time out without an
outcome, while the transaction could still be confirmed later.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial

from trypact._shared.protocol.limits import WAITING_STARTS_MAX

from trypact_coordinator.core.errors import (
    CoordinatorError,
    ParticipantUnavailable,
    ShuttingDown,
)
from trypact_coordinator.core.policy import MILLISECOND, Policy
from trypact_coordinator.core.scopes import Rights
from trypact_coordinator.core.step import begin
from trypact_coordinator.core.step_result import StepResult
from trypact_coordinator.core.transaction import BranchSpec, Spec, Transaction
from trypact_coordinator.core.validation import check_branches, check_spec
from trypact_coordinator.ports import Clock, Journal
from trypact_coordinator.runtime.admission.controller import AdmissionController
from trypact_coordinator.runtime.admission.start_request import LocalStartRequest, StartRequest
from trypact_coordinator.runtime.admission.xid_lookup import LookupResult, XidLookup
from trypact_coordinator.runtime.cluster.readiness import Readiness
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.participants.registry_exchange import (
    NOT_REGISTERED,
    RegistryExchange,
)
from trypact_coordinator.runtime.transactions.active_transaction import Condition
from trypact_coordinator.runtime.transactions.driver import Driver

Rejection = tuple[StartRequest, CoordinatorError]

_RESUBMIT_AFTER_S = 0.1


class Starter:
    """Starts, joins or rejects the transaction of each request.

    Args:
        journal: has the transactions that are not in memory.
        driver: runs the transactions.
        admission: detects overload.
        registry: has the participants and topics.
        registry_exchange: loads the registrations with other coordinators.
        readiness: detects that another coordinator should start a transaction.
        reserved_prefixes: returns the prefixes of xids that tokens have reserved.
        clock: the journal's time.
        policy: the core's durations and budgets.

    Attributes:
        is_stopping: set it to reject new transactions with ShuttingDown.
    """

    def __init__(
        self,
        journal: Journal,
        driver: Driver,
        admission: AdmissionController,
        registry: Registry,
        registry_exchange: RegistryExchange,
        readiness: Readiness,
        reserved_prefixes: Callable[[], tuple[str, ...]],
        clock: Clock,
        policy: Policy,
    ) -> None:
        self.is_stopping = False
        self._journal = journal
        self._driver = driver
        self._admission = admission
        self._registry = registry
        self._xid_lookup = XidLookup(journal)
        self._prompt_lookup = XidLookup(journal, delay_s=0)
        self._registry_exchange = registry_exchange
        self._readiness = readiness
        self._reserved_prefixes = reserved_prefixes
        self._clock = clock
        self._policy = policy
        # Requests that wait for a transaction in the journal.
        self._joins: dict[StartRequest, asyncio.Task[None]] = {}
        # Requests that wait for an exchange of registrations.
        self._awaiting_exchange: set[asyncio.Task[None]] = set()
        # Requests that wait for the first response of a participant.
        self._awaiting_response: list[StartRequest] = []

    def submit(self, requests: Sequence[StartRequest]) -> None:
        """Start, join or reject the transaction of each request.

        The `reply` of each request is called exactly once, possibly before this returns, unless the
        request is cancelled.
        """
        rejections = self._start_or_join(requests)
        if self._journal.cluster:
            unregistered = [each for each, error in rejections if isinstance(error, NOT_REGISTERED)]
            if unregistered:
                task = asyncio.create_task(self._retry_after_exchange(unregistered))
                self._awaiting_exchange.add(task)
                task.add_done_callback(self._awaiting_exchange.discard)
                rejections = [
                    each for each in rejections if not isinstance(each[1], NOT_REGISTERED)
                ]
        self._reject_unless_stored(rejections)

    async def submit_and_wait(
        self,
        spec: Spec,
        branches: tuple[BranchSpec, ...],
        condition: Condition,
        rights: Rights,
        *,
        reject_if_cancelled: bool = False,
    ) -> Transaction:
        """Start or join a transaction, and return it when it fulfils the condition."""
        request = LocalStartRequest(spec, branches, condition, rights)
        if reject_if_cancelled:
            request.reject_if_cancelled()
        self.submit((request,))
        try:
            return await request.result
        finally:
            if request.result.cancelled():
                self.cancel(request)
            # Otherwise an error, its traceback and the request reference each other.
            del request

    async def is_started(self, xid: str) -> bool:
        """Return whether a transaction exists. Concurrent callers share a query of the journal."""
        return xid in self._driver or await self._prompt_lookup.exists(xid)

    def cancel(self, request: StartRequest) -> None:
        """Stop waiting for a request's transaction. The transaction continues."""
        request.cancelled = True
        if request in self._joins:
            self._joins[request].cancel()
        else:
            self._driver.unwatch(request.xid, request.on_result)

    async def close(self) -> None:
        """Fail the requests that wait for a participant or a lookup with ShuttingDown."""
        self._resubmit()
        await self._xid_lookup.close()
        await self._prompt_lookup.close()

    def _start_or_join(self, requests: Sequence[StartRequest]) -> list[Rejection]:
        """Return the requests that were neither started nor joined, with their errors."""
        overload = None
        rejections: list[Rejection] = []
        for request in requests:
            if request.xid in self._driver:
                self._join(request)
            # The rest of the batch shares the first error, which makes rejections cheap.
            elif overload := overload or self._admission.overload():
                rejections.append((request, overload))
            elif (error := self._start(request)) is not None:
                rejections.append((request, error))
        return rejections

    async def _retry_after_exchange(self, requests: list[StartRequest]) -> None:
        """Submit requests again after loading the registrations of the other coordinators."""
        try:
            await self._registry_exchange.next()
        except CoordinatorError as error:
            for request in requests:
                if not request.cancelled:
                    request.reply(error)
        else:
            waiting = [request for request in requests if not request.cancelled]
            self._reject_unless_stored(self._start_or_join(waiting))

    def _start(self, request: StartRequest) -> CoordinatorError | None:
        """Start a new transaction; return the error if it is rejected."""
        if not _parse(request):
            return None
        try:
            self._driver.open(
                request.xid, self._admit(request.spec, request.branches, request.rights)
            )
        except CoordinatorError as error:
            # The traceback is dropped to avoid a reference cycle: its frames refer to the request,
            # and the request will refer to the error.
            return error.with_traceback(None)
        except Exception as error:  # a bug, which must not affect the rest of the batch
            request.reply(error)
            return None
        self._driver.watch(request.xid, request.condition, request.on_result)
        return None

    def _admit(self, spec: Spec, branches: tuple[BranchSpec, ...], rights: Rights) -> StepResult:
        """Return the first step of a new transaction. Raises CoordinatorError to reject it."""
        if self.is_stopping:
            raise ShuttingDown
        rights.require_xid(spec.xid, self._reserved_prefixes())
        rights.require_branches(
            branches, self._registry.topics_of, self._registry.subscribed_action
        )
        branches = self._registry.expand_topics(branches)
        try:
            self._registry.check(branches, needs_response=True)
        except CoordinatorError:
            # If a name is unknown because a field is malformed, the error about that field is more
            # useful, so it takes precedence.
            check_spec(spec)
            check_branches(branches, interactive=spec.interactive)
            raise
        # This follows the registry's check, so that a URL that is down is reported as unavailable.
        # Its calls stay queued, so it would otherwise be reported as overloaded.
        self._admission.check_participants(spec, branches)
        self._readiness.require_reachable(branches, interactive=spec.interactive)
        return begin(spec, branches, self._clock.now(), self._driver.epoch, self._policy)

    def _join(self, request: StartRequest) -> None:
        """Reply once the active transaction fulfils the request's condition."""
        if _parse(request):
            self._driver.watch(request.xid, request.condition, request.on_result)

    def _reject_unless_stored(self, rejections: list[Rejection]) -> None:
        """Join the transactions that the journal has, and reject the other requests."""
        maybe_stored = []
        for request, error in rejections:
            if request.xid_is_new:
                self._reject_or_wait(request, error)
            else:
                maybe_stored.append((request, error))
        if maybe_stored:
            xids = [request.xid for request, _ in maybe_stored]
            self._xid_lookup.submit(xids, partial(self._on_xids_found, maybe_stored))

    def _on_xids_found(self, rejections: list[Rejection], found: LookupResult) -> None:
        for request, error in rejections:
            if request.cancelled:
                continue
            if request.xid in self._driver:
                self._join(request)
            elif isinstance(found, CoordinatorError):
                request.reply(found)
            elif request.xid not in found:
                self._reject_or_wait(request, error)
            elif _parse(request):
                task = asyncio.create_task(self._join_stored(request))
                self._joins[request] = task
                task.add_done_callback(partial(self._on_joined, request))

    def _reject_or_wait(self, request: StartRequest, error: CoordinatorError) -> None:
        """Reject a request, or submit it again soon if its participant may still be starting."""
        if isinstance(error, ParticipantUnavailable) and self._may_wait(request, error.wait_ms):
            if not self._awaiting_response:
                asyncio.get_running_loop().call_later(_RESUBMIT_AFTER_S, self._resubmit)
            self._awaiting_response.append(request)
        else:
            self._registry.on_rejected(error)
            request.reply(error)

    def _may_wait(self, request: StartRequest, wait_ms: int) -> bool:
        now = self._clock.now()
        request.waits_since = request.waits_since or now
        ends_at = request.waits_since + min(wait_ms, request.spec.timeout_ms) * MILLISECOND
        return now < ends_at and len(self._awaiting_response) < WAITING_STARTS_MAX

    def _resubmit(self) -> None:
        requests, self._awaiting_response = self._awaiting_response, []
        self.submit([request for request in requests if not request.cancelled])

    def _on_joined(self, request: StartRequest, _: object) -> None:
        del self._joins[request]

    async def _join_stored(self, request: StartRequest) -> None:
        """Reply once a transaction that may not be in memory fulfils the request's condition."""
        try:
            request.on_result(await self._driver.wait(request.xid, request.condition))
        except Exception as error:
            request.reply(error)


def _parse(request: StartRequest) -> bool:
    """Parse a request. If that fails, reply with the error and return False."""
    try:
        request.parse()
    except Exception as error:
        request.reply(error)
        return False
    return True
