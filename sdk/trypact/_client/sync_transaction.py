"""Interactive and joined transactions as `with` blocks; see `transaction` for asyncio."""

from collections.abc import Callable
from typing import Any, Self, TypeVar, Unpack, overload

from trypact._action import Action
from trypact._client.interactive import (
    BranchRegistrar,
    InitiatedTransaction,
    JoinedTransactionBase,
    TryOptions,
)
from trypact._client.open_transaction import reject_open_transaction
from trypact._client.outgoing_call import OutgoingCall
from trypact._client.rpc import RpcSteps

RequestT = TypeVar("RequestT")
ResultT = TypeVar("ResultT")


class _Block(BranchRegistrar):
    """A `with` block that tries branches and commits or rolls back at its end."""

    def __init__(
        self,
        *arguments: Any,
        run: Callable[[RpcSteps[Any]], Any],
    ) -> None:
        super().__init__(*arguments)
        self._run = run

    def __enter__(self) -> Self:
        self._enter()
        return self

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        with self._exiting(error) as steps:
            self._run(steps)

    @overload
    def try_(
        self, action: Action[RequestT, ResultT], payload: RequestT, **options: Unpack[TryOptions]
    ) -> ResultT: ...
    @overload
    def try_(
        self,
        action: str,
        payload: Any = None,
        *,
        returns: type[ResultT],
        **options: Unpack[TryOptions],
    ) -> ResultT: ...
    @overload
    def try_(
        self, action: str, payload: Any = None, *, returns: Any = Any, **options: Unpack[TryOptions]
    ) -> Any: ...
    def try_(
        self,
        action: Action[Any, Any] | str,
        payload: Any = None,
        *,
        returns: Any = Any,
        **options: Unpack[TryOptions],
    ) -> Any:
        """Register a branch, call its Try and return its result; see `Transaction.try_`."""
        return self._run(self._try(action, payload, returns, **options))

    def outgoing(self, name: str) -> OutgoingCall:
        """Return the headers for a call over HTTP; see `Transaction.outgoing`."""
        call: OutgoingCall = self._run(self._outgoing(name))
        return call


class SyncTransaction(_Block, InitiatedTransaction[str]):
    """An interactive transaction; see `SyncClient.transaction`.

    >>> with sync_client.transaction("order", timeout=10.0) as tx:
    ...     held = tx.try_("inventory.reserve", {"pieces": 2})
    >>> str(tx.outcome.decision)
    'confirm'
    """

    def __enter__(self) -> Self:
        if not self._is_independent:
            reject_open_transaction(self._begin.name)
        return super().__enter__()

    def _begin_now(self) -> Any:
        return self._run(self._ensure_begun())

    def _run_delivery(self, steps: RpcSteps[str]) -> str:
        branch_id: str = self._run(steps)
        return branch_id


class SyncJoinedTransaction(_Block, JoinedTransactionBase):
    """The joined transaction of an incoming call; see `SyncClient.joined`.

    >>> def reserve(request, context):
    ...     with sync_client.joined(context.invocation_metadata()) as tx:
    ...         return tx.try_("inventory.reserve", request)
    """

    def _end_call_now(self) -> None:
        self._run(self._end_call())
