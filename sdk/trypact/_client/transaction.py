"""Interactive and joined transactions as `async with` blocks."""

from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Self, TypeVar, Unpack, overload

from trypact._action import Action
from trypact._client.interactive import (
    BranchRegistrar,
    InitiatedTransaction,
    JoinedTransactionBase,
    TryOptions,
)
from trypact._client.open_transaction import reject_open_transaction_async
from trypact._client.outgoing_call import OutgoingCall
from trypact._client.rpc import RpcSteps

RequestT = TypeVar("RequestT")
ResultT = TypeVar("ResultT")


class _Block(BranchRegistrar):
    """An `async with` block that tries branches and commits or rolls back at its end."""

    def __init__(
        self,
        *arguments: Any,
        run: Callable[[RpcSteps[Any]], Coroutine[Any, Any, Any]],
        run_shielded: Callable[[RpcSteps[None]], Awaitable[None]],
    ) -> None:
        super().__init__(*arguments)
        self._run = run
        self._run_shielded = run_shielded

    async def __aenter__(self) -> Self:
        self._enter()
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        with self._exiting(error) as steps:
            await self._run_shielded(steps)

    @overload
    def try_(
        self, action: Action[RequestT, ResultT], payload: RequestT, **options: Unpack[TryOptions]
    ) -> Coroutine[Any, Any, ResultT]: ...
    @overload
    def try_(
        self,
        action: str,
        payload: Any = None,
        *,
        returns: type[ResultT],
        **options: Unpack[TryOptions],
    ) -> Coroutine[Any, Any, ResultT]: ...
    @overload
    def try_(
        self, action: str, payload: Any = None, *, returns: Any = Any, **options: Unpack[TryOptions]
    ) -> Coroutine[Any, Any, Any]: ...
    def try_(
        self,
        action: Action[Any, Any] | str,
        payload: Any = None,
        *,
        returns: Any = Any,
        **options: Unpack[TryOptions],
    ) -> Coroutine[Any, Any, Any]:
        """Register a branch durably, call its Try, and return the participant's result.

        Args:
            action: "participant.verb", or an Action, which has the types of payload and result.
            payload: the request for the participant.
            returns: the type of the result if `action` is a name; plain JSON values if not given.
            **options: `kind` is "tcc" (the default) or "saga". For a saga step, `after` names the
                steps that are compensated after it. For `id`, `attempts`, `retry_for` and
                `share_result`, see `trypact.tcc`.

        By default, branches are named after their verb in the order of the calls: "reserve",
        "reserve-2" and so on. Give an `id` if that order can differ in a repeated run.

        Raises BranchRefused if a participant refuses, TransactionCancelled if the transaction was
        cancelled for another reason, such as its deadline or a branch's budget, XidConflict if an
        earlier run made different Tries, and OutcomeUnknown if the result did not arrive. Await it
        inside the block: a Try without a result rolls the transaction back with TryUnsettled.
        """
        return self._run(self._try(action, payload, returns, **options))

    async def outgoing(self, name: str) -> OutgoingCall:
        """Begin a call to a service that joins this transaction, as `OutgoingCall.begin` does.

        Pass the response's status to `set_status`; the block does not commit without it. The
        modules of `trypact.contrib` do both automatically for gRPC, httpx and requests.

            call = await tx.outgoing("inventory/reserve")
            response = await http.post(url, json=request, headers=call.headers)
            call.set_status(response.status_code)
        """
        call: OutgoingCall = await self._run(self._outgoing(name))
        return call


class Transaction(_Block, InitiatedTransaction[Coroutine[Any, Any, str]]):
    """An interactive transaction; see `Client.transaction`.

    >>> async with client.transaction("order", timeout=10.0) as tx:
    ...     held = await tx.try_("inventory.reserve", {"pieces": 2})
    ...     points = await tx.message("member.add_points", {"points": 10 * held["pieces"]})
    >>> str(tx.outcome.decision)
    'confirm'
    """

    async def __aenter__(self) -> Self:
        if not self._is_independent:
            await reject_open_transaction_async(self._begin.name)
        return await super().__aenter__()

    def _begin_now(self) -> Any:
        return self._run(self._ensure_begun())

    def _run_delivery(self, steps: RpcSteps[str]) -> Coroutine[Any, Any, str]:
        return self._run(steps)


class JoinedTransaction(_Block, JoinedTransactionBase):
    """The joined transaction of an incoming call; see `Client.joined`.

    >>> async def reserve(request, context):
    ...     async with client.joined(context.invocation_metadata()) as tx:
    ...         return await tx.try_("inventory.reserve", request)
    """

    async def _end_call_now(self) -> None:
        await self._run_shielded(self._end_call())
