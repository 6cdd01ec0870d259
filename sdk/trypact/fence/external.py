"""The fence for effects outside of a database: an HTTP API, an e-mail, a machine.

A local transaction cannot contain such an effect. After a crash it is unknown whether the effect
happened, but the fence detects this case: it commits the intent first, as a PENDING row of another
fence, then runs the handler, then commits the result. If the row is still pending at the next
attempt, the handler receives `EffectState.UNKNOWN`. A Cancel runs whenever there is an intent.
"""

import logging
from collections.abc import Callable
from enum import StrEnum
from typing import Any, NamedTuple

from trypact.call import PENDING, Answer, FenceRequest, Ok, Pending, PendingType, Refused
from trypact.enums import Operation
from trypact.errors import AlreadyCompleted, CompletionTooEarly, NotPending, Refuse
from trypact.fence import rules
from trypact.fence.local import LocalFence
from trypact.fence.protocols import Handler
from trypact.fence.rules import WITH_RESULT, InspectedPage, InspectQuery, Status

logger = logging.getLogger("trypact.fence")


class EffectState(StrEnum):
    """The state of a branch's effect before a handler runs.

    >>> def deliver(call, effect):
    ...     if effect.state is EffectState.UNKNOWN:
    ...         print("an earlier attempt may have sent it: check first")
    """

    # First attempt of a Try or a delivery: there is no effect.
    NOTHING = "nothing"
    # First attempt of a Confirm or Cancel: the Try has completed.
    DONE = "done"
    # An earlier attempt of this operation may have had an effect, or the Try that is to be
    # cancelled.
    UNKNOWN = "unknown"


class Effect(NamedTuple):
    """The second argument of an `ExternalFence`'s handlers, in place of a connection."""

    state: EffectState
    # Idempotency key of this operation of this branch: the same for all its attempts.
    key: str
    # Key of the branch: the same for its Try, Confirm and Cancel.
    branch: str


class ExternalFence:
    """A fence for effects outside of a database, with its rows in the database of another fence.

    Handlers receive an `Effect`. An exception leaves the outcome unknown, except for Refuse, which
    states that this attempt had no effect. After PENDING, the handler runs again at each call until
    it returns a result, or until `Participant.completer` completes the operation. A Cancel follows
    the refusal of a Try, unless the first attempt has refused.

    The timeout of a Try should be shorter than the coordinator's. The coordinator then sends
    Cancel, and an effect after that Cancel is never undone.

    Args:
        fence: a SqlAlchemyFence, PsycopgFence or RedisFence that serves no other handlers.

    Raises TypeError for another fence.

        >>> rows = SqlAlchemyFence(engine)
        >>> rows.create_tables()
        >>> post = Participant("post", fence=ExternalFence(rows))
        >>> @post.message("send")
        ... def send(call, effect):
        ...     print("a mail to", call.request["to"], "with the key", effect.key)
        >>> async with trypact.testing.Environment([post]) as env:
        ...     _ = await env.execute("mail", [message("post.send", {"to": "Ada"})], xid="m-1")
        ...     _ = await env.run_until_idle()
        a mail to Ada with the key m-1/send/deliver
    """

    def __init__(self, fence: LocalFence) -> None:
        if not isinstance(fence, LocalFence):
            raise TypeError(
                f"fence: is a {type(fence).__name__}; allowed: a SqlAlchemyFence, PsycopgFence or "
                "RedisFence, which keeps the rows; for async handlers see AsyncExternalFence"
            )
        # The fence that keeps the rows.
        self.local = fence

    def run(self, call: FenceRequest, handler: Handler, /) -> Answer:
        """Answer a call, running the handler unless its result is stored; see `Fence.run`."""
        effect = unknown = _effect(call, EffectState.UNKNOWN)
        stored = b""

        def store_intent(handle: Any, try_result: bytes) -> PendingType:
            nonlocal effect, stored
            stored = try_result
            effect = _effect(call, self._state_before(call, handle))
            return PENDING

        def attempt() -> Answer:
            nonlocal effect
            # Reset the state that an aborted attempt has read. A concurrent call may have committed
            # the intent since, and its handler may be running.
            effect = unknown
            return self.local.run_once(call, store_intent)

        answer = self.local.run_with_retries(attempt, call)
        if not isinstance(answer, Pending):
            return answer
        if effect.state is EffectState.UNKNOWN:
            if (late := rules.try_too_late(call, self.local.now())) is not None:
                raise late
            stored = self._stored_result(call)
        try:
            result = handler(effect, stored)
        except Refuse as refusal:
            refused = Refused(refusal.reason, refusal.failed)
            if call.operation is Operation.CANCEL and effect.state is EffectState.UNKNOWN:
                # The row stays pending, since TRIED would mean that the Try has completed.
                return refused
            return self._complete(call, refused, effect)
        if isinstance(result, PendingType):
            return Pending()
        return self._complete(call, Ok(result), effect)

    def run_and_complete(
        self, xid: str, branch_id: str, operation: Operation | str, effect: Callable[[Any], bytes]
    ) -> Ok | Refused:
        """Complete a PENDING operation; see `LocalFence.run_and_complete`.

        `effect` receives an open transaction of the other fence's database.
        """
        return self.local.run_and_complete(xid, branch_id, operation, effect)

    def inspect(self, query: InspectQuery, /) -> InspectedPage:
        """Read rows for the coordinator; see `InspectableFence.inspect`."""
        return self.local.inspect(query)

    def identity(self) -> str:
        """Return the id that is stored with the fence's rows. Raises FenceUnavailable."""
        return self.local.identity()

    def _state_before(self, call: FenceRequest, handle: Any) -> EffectState:
        """Return the state of the effect, read in the transaction that commits the intent."""
        if call.is_replay:
            return EffectState.UNKNOWN
        if call.operation in (Operation.TRY, Operation.DELIVER):
            return EffectState.NOTHING
        row = self.local.store.join(handle).read((call.xid, call.branch_id))
        tried = row is not None and row.status is not Status.TRY_PENDING
        return EffectState.DONE if tried else EffectState.UNKNOWN

    def _complete(self, call: FenceRequest, outcome: Ok | Refused, before: Effect) -> Answer:
        """Store the outcome of the handler."""
        is_first = before.state is EffectState.NOTHING or call.is_replay

        def effect(handle: Any) -> bytes | Refuse:
            if isinstance(outcome, Refused):
                return Refuse(outcome.reason, failed=outcome.failed)
            return outcome.result

        def attempt() -> Ok | Refused:
            key, operation = rules.key_of(call), call.operation
            return self.local.complete_once(key, operation, effect, needs_no_cancel=is_first)

        try:
            self.local.run_with_retries(attempt)
        except (CompletionTooEarly, NotPending) as error:
            # A concurrent attempt has completed it, or the branch has been cancelled.
            answer = self.local.run(call, _return_pending)
            if is_first and isinstance(error, AlreadyCompleted) and isinstance(answer, Refused):
                # A completer has declined the Try. No Cancel would follow a first call's refusal.
                return Pending()
            if isinstance(outcome, Ok) and isinstance(answer, Refused):
                logger.error(
                    "%s of branch %s of %s had an effect that may not be undone: %s",
                    call.operation,
                    call.branch_id,
                    call.xid,
                    answer.reason,
                )
            return answer
        if isinstance(outcome, Refused) or call.operation in WITH_RESULT:
            return outcome
        return Ok()

    def _stored_result(self, call: FenceRequest) -> bytes:
        with self.local.store.begin(runs_user_code=False) as transaction:
            row = transaction.read((call.xid, call.branch_id))
        return row.result if row else b""


def _effect(call: FenceRequest, state: EffectState) -> Effect:
    # Both ids may have slashes. Without escaping, an initiator could choose the key of a branch of
    # another transaction, and cancel its effect.
    xid = call.xid.replace("%", "%25").replace("/", "%2F")
    branch = f"{xid}/{call.branch_id}"
    return Effect(state, f"{branch}/{call.operation}", branch)


def _return_pending(handle: Any, try_result: bytes) -> PendingType:
    """Replace the handler in a call that only reads the stored answer.

    The handler runs if a refusal has reset the row meanwhile.
    """
    return PENDING
