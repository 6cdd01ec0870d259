"""Makes each call and each request name the fence that it must reach.

While the coordinator has no id, it sends `?`, stores the answer, and repeats the request within the
same attempt. It sends such an Inspect as soon as an instance has registered, and prefers the oldest
instance, because the first call could reach a stray one that started long after the right ones.

Reconciliation treats the time at which a fence was accepted as a cutoff of cleanup, so earlier
operations are never replayed. With `--any-fence`, a new fence is accepted only if no other live
instance has the old one, so that the databases of two developers are not mixed.
"""

import asyncio
from collections.abc import Coroutine
from functools import partial

from msgspec.structs import replace
from trypact._shared.protocol.ids import UNKNOWN_FENCE

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import InvalidArgument, JournalError, UnknownParticipant
from trypact_coordinator.core.events import Answer, Unknown
from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import Failure, fence_of
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import (
    FENCE_ID,
    AnswerCallback,
    Clock,
    Endpoint,
    FencePage,
    FenceQuery,
    FenceRequest,
    KnownFence,
    LateAnswer,
    ObjectStore,
    SkipAnswer,
    Transport,
)
from trypact_coordinator.runtime.participants.registry import Registry

log = Logger(__name__)

_NOT_COMPARED = Unknown(
    "the fence's id was not compared with the journal", Failure.PARTICIPANT_ERROR
)
_LEARN_TIMEOUT_MS, _LEARN_DELAY_S_MAX = 5_000, 10.0
# The endpoints that have received a call, in order.
_Tried = tuple[Endpoint, ...]
# Nothing listens at the address, or another process does.
_IS_GONE = (Failure.UNREACHABLE, Failure.NAME_NOT_RESOLVED, Failure.CALL_KEY_REJECTED)
_IN_USE = (
    "it gets no calls while a live instance has the other database. Stop that instance, or run a "
    "coordinator of your own for each database"
)
_KEYS_STAY_USED = (
    "its database is new, but earlier idempotency keys and xids stay used: a request with one of "
    "them is reported as confirmed, and writes no rows. To start afresh, stop the coordinator and "
    "delete its journal (by default trypact-dev.db*), or start it with `--journal memory:`"
)


def probe(participant: str, database: str) -> FenceQuery:
    """Return an Inspect that finds no row, and so only compares the id of a fence."""
    return FenceQuery(participant, (("identify", "identify"),), database=database)


class FenceIds:
    """A Transport that remembers the first fence of each database, and reaches no other.

    Args:
        transport: sends the requests.
        objects: has the known fences of all coordinators.
        registry: has the instances of a participant.
        clock: the journal's time.
        accepts_new: whether a new fence replaces the known one once no live instance has that.
            Developers reset their databases, but two of them must not get each other's calls.
    """

    def __init__(
        self,
        transport: Transport,
        objects: ObjectStore,
        registry: Registry,
        clock: Clock,
        *,
        accepts_new: bool = False,
    ) -> None:
        self._accepts_new = accepts_new
        self._transport = transport
        self._objects = objects
        self._registry = registry
        self._clock = clock
        self._known: dict[str, KnownFence] = {}
        # The last id that was rejected and logged, by the name of the fence.
        self._rejected: dict[str, str] = {}
        self._turn = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        # By a participant and its endpoints. A finished task stays, so that it is not repeated.
        self._learning: dict[tuple[str, _Tried], asyncio.Task[None]] = {}
        self.check_endpoint = transport.check_endpoint
        self.disconnect = transport.disconnect
        self.ping = transport.ping

    def send(
        self, call: Call, endpoint: Endpoint, done: AnswerCallback, wrong: _Tried = ()
    ) -> None:
        """Send a call until it reaches its fence, or all instances have proved `wrong`."""
        name = fence_of(call.branch.participant, call.database)
        named = replace(call, fence_id=self.id_of(name))
        self._transport.send(named, endpoint, partial(self._on_answer, (*wrong, endpoint), done))

    def _on_answer(
        self, tried: _Tried, done: AnswerCallback, call: Call, answer: Answer | LateAnswer
    ) -> None:
        if type(answer) is Unknown and answer.fence_id:
            self._start(self._send_again(call, tried, done, answer.fence_id))
        else:
            done(call, answer)

    def _start(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _send_again(
        self, call: Call, tried: _Tried, done: AnswerCallback, found: str
    ) -> None:
        error = await self._check(call.branch.participant, call.database, tried[-1], found)
        route = self._registry.route(call.branch.participant)
        live = route.live(self._clock.now(), call.branch) if route else ()
        if error is None:
            self._transport.send(replace(call, fence_id=found), tried[-1], done)
        elif others := [each for each in live if each not in tried]:
            # Nothing has run, so this is still the same attempt.
            self.send(call, others[-1], done, tried)
        else:
            done(call, error)

    async def call_fence[AnswerT](
        self, request: FenceRequest[AnswerT], endpoint: Endpoint, timeout_ms: int
    ) -> AnswerT | Unknown:
        """Send a request to a fence, with the fence's id.

        The answer includes the time at which the fence has replaced an earlier one, so that the
        rows of the earlier fence are not replayed.
        """
        name, send = fence_of(request.participant, request.database), self._transport.call_fence
        answer = await send(replace(request, fence_id=self.id_of(name)), endpoint, timeout_ms)
        if isinstance(answer, Unknown) and (found := answer.fence_id):
            if error := await self._check(request.participant, request.database, endpoint, found):
                return error
            answer = await send(replace(request, fence_id=found), endpoint, timeout_ms)
        if isinstance(answer, FencePage | SkipAnswer) and name in self._known:
            return replace(answer, replaced_at=self._known[name].since)
        return answer

    def learn(self) -> None:
        """Begin to read the unknown ids of the participants whose instances have changed."""
        earlier, self._learning = self._learning, {}
        for name, endpoints in self._registry.ready_endpoints().items():
            key = name, tuple(endpoints)
            self._learning[key] = (
                earlier.pop(key) if key in earlier else self._start(self._learn(*key))
            )
        for task in earlier.values():
            task.cancel()

    async def _learn(self, participant: str, endpoints: _Tried) -> None:
        """Read the ids from the oldest instance that answers. A URL may be served much later.

        If a new fence can replace the known one, every instance is read. A request with a used key
        causes no call, so its developer would otherwise see no warning.
        """
        delay_s = 0.25
        while endpoints:
            has_answer = False
            for endpoint in endpoints:
                has_answer |= await self._identify(participant, endpoint)
                if has_answer and not self._accepts_new:
                    break
            if has_answer:
                return
            await asyncio.sleep(delay_s := min(2 * delay_s, _LEARN_DELAY_S_MAX))

    async def _identify(self, participant: str, endpoint: Endpoint, database: str = "") -> bool:
        """Inspect the unknown fences of an instance; return whether it has answered for each."""
        if fence_of(participant, database) in self._known and not self._accepts_new:
            return True
        page = await self.call_fence(probe(participant, database), endpoint, _LEARN_TIMEOUT_MS)
        if isinstance(page, Unknown):
            return bool(page.fence_id) or page.failure is Failure.NO_HANDLER
        names = () if database else page.databases or ()
        return all([await self._identify(participant, endpoint, name) for name in names if name])

    async def has_id(self, name: str, fence_id: str) -> bool:
        """Return whether a local commit may have used a fence with this id. Raises JournalError."""
        if not self.required_id(name):
            return True
        if self.id_of(name) != fence_id:
            async with self._turn:
                await self._load(name)
        return name in self._known and self.id_of(name) == fence_id

    def required_id(self, name: str) -> str:
        """Return the id that the fence of a local commit must have; "" if any fence may be used.

        A local commit runs before any call can show that its fence is new. So if new fences are
        accepted, it is only checked after an instance has been rejected for its fence.
        """
        return "" if self._accepts_new and name not in self._rejected else self.id_of(name)

    def id_of(self, name: str) -> str:
        """Return the id that the fence with a name must have, or UNKNOWN_FENCE."""
        known = self._known.get(name)
        return known.id if known else UNKNOWN_FENCE

    def _database_with(self, participant: str, fence_id: str) -> KnownFence | None:
        """Return the fence with this id among the named databases of a participant."""
        own = (each for name, each in self._known.items() if name.startswith(f"{participant}/"))
        return next((each for each in own if each.id == fence_id), None)

    async def _check(
        self, participant: str, database: str, endpoint: Endpoint, found: str
    ) -> Unknown | None:
        """Return an error unless a fence is the database's known one, or its first."""
        name, twin = fence_of(participant, database), None
        instance = f"the instance {self._registry.instance_at(participant, endpoint.address)}"
        try:
            async with self._turn:
                if self.id_of(name) != found:
                    await self._load(participant)
                if name not in self._known:
                    # A router that falls back to its default would write to another tenant.
                    if database and not self._accepts_new:
                        twin = self._database_with(participant, found)
                    if twin is None:
                        first = KnownFence(name, found, source=instance)
                        await self._objects.compare_and_set(None, first)
                        await self._load(name)
                is_new = self._accepts_new and self.id_of(name) != found
                if is_new and not await self._is_in_use(participant, database, endpoint):
                    await self._replace(KnownFence(name, found, instance, self._clock.now()))
        except JournalError:
            return _NOT_COMPARED
        if self.id_of(name) == found:
            return None
        if not database and (route := self._registry.route(participant)):
            route.on_unreachable(endpoint)
        how = f"which is that of {twin.key}" if twin else f"and not {self.id_of(name)}"
        if known := twin or self._known.get(name):
            how += f", as supplied by {known.source}"
        remedy = (
            f"connect the wrong instance to the right database, and if {found} is "
            f"{'renamed' if twin else 'the right fence'}, run "
            f"`trypact participant accept-fence {name} {found} --reason TEXT`"
        )
        error = f"{instance} of {name} has the fence {found}, {how}; "
        error += _IN_USE if self._accepts_new else remedy
        error += "; a copy needs an id of its own, see docs/how-to/multi-tenancy.md" if twin else ""
        if self._rejected.get(name) != found:
            self._rejected[name] = found
            log.error("an instance has another fence", endpoint=endpoint.address, error=error)
        return Unknown(error, Failure.PARTICIPANT_ERROR, fence_id=found)

    async def _is_in_use(self, participant: str, database: str, new: Endpoint) -> bool:
        """Return whether another live instance has the known fence, or may have it."""
        known_id = self.id_of(fence_of(participant, database))
        query = replace(probe(participant, database), fence_id=known_id)
        for endpoint in self._registry.live_endpoints(participant):
            if endpoint.address == new.address:
                continue
            answer = await self._transport.call_fence(query, endpoint, _LEARN_TIMEOUT_MS)
            if not isinstance(answer, Unknown):
                return True
            # An instance that was killed counts as live until its heartbeats are overdue.
            if not answer.fence_id and answer.failure not in _IS_GONE:
                return True
        return False

    async def _replace(self, new: KnownFence) -> None:
        await self._objects.save(new)
        self._known[new.key] = new
        self._rejected.pop(new.key, None)
        log.warning("a participant has a new fence", participant=new.key, note=_KEYS_STAY_USED)

    async def _load(self, prefix: str = "") -> None:
        loaded = {each.key: each for each in await self._objects.all(KnownFence, prefix)}
        self._known = {k: v for k, v in self._known.items() if not k.startswith(prefix)} | loaded

    async def refresh(self) -> None:
        """Load the fences that other coordinators have accepted. Raises JournalError."""
        if self._known:
            async with self._turn:
                await self._load()

    async def accept(self, name: str, fence_id: str, is_restored: bool, audit: AuditEntry) -> None:
        """Replace the known fence with a name; see `fence_of`.

        Raises InvalidArgument, UnknownParticipant or JournalError.
        """
        if not FENCE_ID.fullmatch(fence_id):
            raise InvalidArgument(
                "fence_id", "must be 32 hex digits; copy it from the error of the calls"
            )
        async with self._turn:
            participant, _, database = name.partition("/")
            await self._load(participant)
            twin = self._database_with(participant, fence_id) if database else None
            old = self._known.get(name, twin)
            if old is None:
                raise UnknownParticipant(f"no fence of a participant {name!r} is known")
            since = old.since if old.id == fence_id else audit.at
            new = KnownFence(
                name, fence_id, f"the operator {audit.actor}", 0 if is_restored else since
            )
            detail = f"{fence_id} {'restores' if is_restored else 'replaces'} {old.id}"
            await self._objects.save(new, replace(audit, detail=detail))
            self._known[name] = new
            if twin and twin.key != name:
                await self._objects.delete(self._known.pop(twin.key))

    async def close(self) -> None:
        """Close the transport, and drop the calls that wait for the journal."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._transport.close()
