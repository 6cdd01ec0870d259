"""Requests to start a transaction."""

import asyncio
from abc import ABC, abstractmethod

from trypact_coordinator.core.errors import CoordinatorError
from trypact_coordinator.core.scopes import Rights
from trypact_coordinator.core.sentences import already_cancelled
from trypact_coordinator.core.transaction import BranchSpec, Decision, Spec, Transaction
from trypact_coordinator.runtime.transactions.active_transaction import Condition
from trypact_coordinator.runtime.transactions.wait_conditions import exists, require_same_content


class StartRequest(ABC):
    """A request to start a transaction, or to join the existing one with the same xid.

    Args:
        xid: may be invalid until `parse` has returned.
        rights: of the caller.
        xid_is_new: the initiator generated the xid for this request, so the journal cannot
            contain it.
    """

    __slots__ = (
        "_rejects_cancelled",
        "branches",
        "cancelled",
        "condition",
        "rights",
        "spec",
        "waits_since",
        "xid",
        "xid_is_new",
    )

    spec: Spec
    branches: tuple[BranchSpec, ...]
    # The reply is sent when the transaction fulfils it.
    condition: Condition

    def __init__(self, xid: str, rights: Rights, xid_is_new: bool = False) -> None:
        self.xid = xid
        self.rights = rights
        self.xid_is_new = xid_is_new
        self.cancelled = False
        # When it began to wait for the first response of a participant.
        self.waits_since = 0
        self._rejects_cancelled = False

    @abstractmethod
    def parse(self) -> None:
        """Set `spec`, `branches` and `condition`, unless they are set. Raises InvalidArgument.

        An overloaded coordinator rejects requests without this call, because parsing costs more
        than the rejection.
        """

    @abstractmethod
    def reply(self, result: Transaction | Exception) -> None:
        """Send the transaction or the error to the initiator. Called once."""

    def reject_if_cancelled(self) -> None:
        """Reply with AlreadyCancelled if the first state that this request finds is cancelled."""
        self._rejects_cancelled = True
        is_reached = self.condition

        def holds(tx: Transaction) -> bool:
            self._rejects_cancelled &= tx.decision is Decision.CANCEL
            return self._rejects_cancelled or is_reached(tx)

        self.condition = holds

    def on_result(self, result: Transaction | CoordinatorError) -> None:
        """Reply, with an error if the transaction has another owner or other content."""
        if isinstance(result, Transaction):
            # The payloads are released, because a timer may reference the request for some time.
            branches, self.branches, self.condition = self.branches, (), exists
            try:
                self.rights.require_owner(result)
                if self._rejects_cancelled:
                    raise already_cancelled(result)
                require_same_content(result, self.spec, branches)
            except CoordinatorError as error:
                self.reply(error)
                return
        self.reply(result)


class LocalStartRequest(StartRequest):
    """A parsed request whose result is a future."""

    __slots__ = ("result",)

    def __init__(
        self, spec: Spec, branches: tuple[BranchSpec, ...], condition: Condition, rights: Rights
    ) -> None:
        super().__init__(spec.xid, rights)
        self.spec = spec
        self.branches = branches
        self.condition = condition
        self.result: asyncio.Future[Transaction] = asyncio.get_running_loop().create_future()

    def parse(self) -> None:
        """Do nothing."""

    def reply(self, result: Transaction | Exception) -> None:
        """Complete the future."""
        if self.result.done():
            return
        if isinstance(result, Transaction):
            self.result.set_result(result)
        else:
            self.result.set_exception(result)
