"""Answers Inspect from a participant's fence, for gRPC and for HTTP.

Queries do not wait in the queues of calls, because the coordinator needs them most when handlers
are busy. They run one at a time in each database, so that they take at most one of its connections.
Skips have a queue of their own, because a skip may wait for a lock, and must not delay a ping.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import nullcontext, suppress
from functools import partial
from typing import TypeVar

from trypact._call import IncomingCall
from trypact._database.outage_log import OutageLog
from trypact._enums import Kind, Operation, from_wire
from trypact._participant.calls.answers import error_answer, other_fence_answer
from trypact._participant.calls.databases import OtherFence
from trypact._participant.calls.runner import Runner
from trypact._participant.calls.scheduler import ContextFactory
from trypact._participant.sql.problems import UnfitTable
from trypact._protocol.ids import PING_BRANCH
from trypact._protocol.limits import INSPECTED_BRANCHES_MAX
from trypact._threads import in_own_thread
from trypact.errors import FenceUnavailable
from trypact.fence._fence import is_valid_key
from trypact.fence._inspection import Cleanup, ExpiredRow, InspectedPage, InspectedRow, InspectQuery
from trypact.fence._rules import SkipResult
from trypact.fence._store import UnsupportedDatabase
from trypact.v1 import transaction_pb2
from trypact.v1.participant_pb2 import FenceStatus, InspectRequest, InspectResponse

logger = logging.getLogger("trypact.participant")

ResultT = TypeVar("ResultT")

_IDENTITY_TIMEOUT_S = 2
_COLUMNS_TIMEOUT_S = 2
_HEALTH_TIMEOUT_S = 2
_BLOCKED = (
    "all {} workers still run calls whose timeouts have passed, because their connections to the "
    "database are silent, or their handlers hang"
)


class FenceInspector:
    """Reads, cleans and skips a participant's fence rows for the coordinator, on one event loop.

    Args:
        runner: has the participant's name and fences.
        thread: runs the queries of a fence that blocks; by default, threads of its own.
        context: surrounds these queries, so that the fence finds the application's session.
    """

    def __init__(
        self,
        runner: Runner,
        thread: Executor | None = None,
        context: ContextFactory = nullcontext,
    ) -> None:
        self._context = context
        self._runner = runner
        self._thread = thread or ThreadPoolExecutor(
            runner.databases.threads(2), f"{runner.actions.participant}-inspect"
        )
        self._turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._skip_turns: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._outage_log = OutageLog(logger)

    async def answer(self, request: InspectRequest, timeout_ms: int = 0) -> InspectResponse:
        """Return the rows of a request, or its error. The timeout limits a skip's lock wait."""
        name = self._runner.actions.participant
        if request.participant != name:
            why = f"this process serves {name}, and not {request.participant}"
            self._outage_log.warn(f"{name}: Inspect failed", why)
            return _error(why)
        if len(request.branches) > INSPECTED_BRANCHES_MAX:
            return _error(f"Inspect names more than {INSPECTED_BRANCHES_MAX} branches")
        if kind := from_wire(Kind, request.shared_commits_of.kind):
            return describe_action(self._runner, request.shared_commits_of.name, kind)
        skipped = _skipped_call(request, timeout_ms)
        if request.HasField("skip") and skipped is None:
            return _error(f"a skip needs one branch, an action of {name}, its kind and operation")
        databases = self._runner.databases
        if databases.are_named and not request.database:
            return InspectResponse(databases=InspectResponse.Databases(names=[*databases.fences]))

        # Another connection may work, so reading the fence does not show that calls would work.
        if _is_ping(request) and self._runner.is_blocked(request.database):
            why = _BLOCKED.format(self._runner.workers)
            self._outage_log.warn(f"{name}: a ping failed", why)
            return _error(why)

        def inspect() -> InspectResponse:
            fence = databases.identified(request.database, request.fence_id, age_max_s=0)
            skip = fence.skip(skipped) if skipped else None
            return _response(fence.inspect(_query(request)), skip)

        turns = self._skip_turns if skipped else self._turns
        try:
            return await self._run(turns[request.database], inspect)
        except OtherFence as error:
            return InspectResponse(error=other_fence_answer(error).error)
        except FenceUnavailable as error:
            self._outage_log.warn(f"{name}: Inspect failed", str(error))
            return _error(str(error), transaction_pb2.FAILURE_DATABASE_UNAVAILABLE)
        except Exception as error:
            self._outage_log.warn(f"{name}: Inspect failed", repr(error))
            return _error(f"Inspect raised {type(error).__name__}; see the participant's log")

    async def passes_ping(self) -> bool:
        """Whether a ping succeeds in time. The databases of tenants are not read."""
        request = InspectRequest(participant=self._runner.actions.participant)
        request.branches.add(xid=PING_BRANCH[0], branch_id=PING_BRANCH[1])
        with suppress(TimeoutError):
            async with asyncio.timeout(_HEALTH_TIMEOUT_S):
                return not (await self.answer(request)).HasField("error")
        return False

    async def create_identity(self) -> None:
        """Give a new fence its id, so that a backup from before the first call has it too.

        Raises UnsupportedDatabase.
        """
        # A participant starts even if its database is down. The first call then creates the id.
        with suppress(TimeoutError):
            async with asyncio.timeout(_IDENTITY_TIMEOUT_S):
                databases = self._runner.databases
                for name in list(databases.fences):
                    try:
                        await self._read(name, partial(databases.identified, name, "?"))
                    except Exception as error:
                        if isinstance(error, UnsupportedDatabase):
                            raise

    async def check_database(self) -> None:
        """Raise UnfitTable if a statement does not fit the participant's only database."""
        # If the database is down, the first call of each action makes this check instead.
        with suppress(TimeoutError):
            async with asyncio.timeout(_COLUMNS_TIMEOUT_S):
                try:
                    await self._read("", self._runner.check_database)
                except Exception as error:
                    if isinstance(error, UnfitTable):
                        raise

    async def close(self) -> None:
        """Wait for the running query of a fence that blocks."""
        await in_own_thread(lambda: self._thread.shutdown(cancel_futures=True))

    async def _read(self, database: str, query: Callable[[], ResultT]) -> ResultT:
        return await self._run(self._turns[database], query)

    async def _run(self, turn: asyncio.Lock, query: Callable[[], ResultT]) -> ResultT:
        if self._runner.is_async:
            from sqlalchemy.util import greenlet_spawn

            async with turn:
                return await greenlet_spawn(query)

        def run_in_context() -> ResultT:
            with self._context():
                return query()

        # A thread outlasts a cancelled request, so a database that hangs would otherwise take all.
        await turn.acquire()
        running = asyncio.get_running_loop().run_in_executor(self._thread, run_in_context)
        running.add_done_callback(partial(_end_turn, turn))
        return await asyncio.shield(running)


def _end_turn(turn: asyncio.Lock, query: asyncio.Future[ResultT]) -> None:
    turn.release()
    if not query.cancelled():
        query.exception()  # asyncio would log the error of a query whose request has ended


def describe_action(runner: Runner, action: str, kind: Kind) -> InspectResponse:
    """Return the facts about an action that the conformance suite cannot observe."""
    handlers = runner.actions.handlers.get((action.partition(".")[2], kind), {})
    return InspectResponse(
        batch_operations=[
            operation.wire
            for operation, handler in handlers.items()
            if handler.takes_batches and runner.batch_size > 1
        ],
        counter_operations=[
            operation.wire
            for operation, handler in handlers.items()
            if handler.sql and handler.sql.is_counter and handler.sql.writes(operation)
        ],
        is_on_sqlite=runner.databases.first.dialect == "sqlite",
    )


def _is_ping(request: InspectRequest) -> bool:
    return [(key.xid, key.branch_id) for key in request.branches] == [PING_BRANCH]


def _query(request: InspectRequest) -> InspectQuery:
    keys = [(key.xid, key.branch_id) for key in request.branches]
    query = InspectQuery(request.participant, keys, request.changed_since_us, request.cursor)
    if not request.HasField("cleanup"):
        return query
    cleanup = request.cleanup
    rows = [
        ExpiredRow(row.xid, row.branch_id, row.kind, row.status, row.action)
        for row in map(row_of, cleanup.rows)
    ]
    return query._replace(cleanup=Cleanup(cleanup.retention_ms, rows, cleanup.before_us))


def _skipped_call(request: InspectRequest, timeout_ms: int) -> IncomingCall | None:
    """Return the call that a request skips; None unless it has a valid skip."""
    kind = from_wire(Kind, request.skip.kind)
    operation = from_wire(Operation, request.skip.operation)
    if kind is None or operation is None or len(request.branches) != 1:
        return None
    key = (request.branches[0].xid, request.branches[0].branch_id)
    # Participants may share a table. The action itself need not exist any more.
    is_own = request.skip.action.startswith(f"{request.participant}.")
    fits_kind = (operation is Operation.DELIVER) == (kind in (Kind.MESSAGE, Kind.NOTICE))
    if not (is_valid_key(key) and is_own and fits_kind):
        return None
    return IncomingCall(*key, request.skip.action, kind, operation, timeout_ms=timeout_ms)


def _response(page: InspectedPage, skip: SkipResult | None = None) -> InspectResponse:
    response = InspectResponse(
        now_us=page.now_us,
        cleaned_until_us=page.cleaned_until_us,
        next_cursor=page.next_cursor,
        expired_until_us=page.expired_until_us,
    )
    response.rows.extend(map(message_of, page.rows))
    if skip:
        response.skip.closed = skip.closed
        response.skip.previous_status = _status_number(skip.previous_status or "UNSPECIFIED")
    return response


def message_of(row: InspectedRow) -> InspectResponse.Row:
    """Convert a row. Raises ValueError for an unknown kind or status."""
    return InspectResponse.Row(
        xid=row.xid,
        branch_id=row.branch_id,
        action=row.action,
        kind=Kind(row.kind).wire,
        status=_status_number(row.status),
        changed_at_us=row.changed_at_us,
    )


def row_of(row: InspectResponse.Row) -> InspectedRow:
    """Do the reverse of `message_of`."""
    kind = from_wire(Kind, row.kind) or ""
    status = status_name(row.status)
    return InspectedRow(row.xid, row.branch_id, row.action, kind, status, row.changed_at_us)


def status_name(status: FenceStatus.ValueType) -> str:
    """Return the name of a status, for example "TRIED"."""
    return FenceStatus.Name(status).removeprefix("FENCE_STATUS_")


def _status_number(name: str) -> FenceStatus.ValueType:
    return FenceStatus.Value(f"FENCE_STATUS_{name}")


def _error(
    message: str,
    failure: transaction_pb2.Failure.ValueType = transaction_pb2.FAILURE_PARTICIPANT_ERROR,
) -> InspectResponse:
    return InspectResponse(error=error_answer(failure, message).error)
