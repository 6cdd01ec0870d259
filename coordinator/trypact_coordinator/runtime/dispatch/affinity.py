"""Remembers the instance of each Try, so that the same release confirms or cancels the branch.

During a rolling deploy, the Confirm of one release may not fit the Try of another, although each
release is correct alone. This affinity is only a preference. It is kept in the memory of one
coordinator, and the dispatcher ignores it if the instance is gone, full or failing.
"""

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable

from trypact._shared.protocol import limits

from trypact_coordinator.core.step_result import Call
from trypact_coordinator.core.transaction import SETTLED, Operation, Transaction
from trypact_coordinator.ports import Endpoint

# A deregistration polls its branches, because a notification would cost CPU in each call.
_POLL_S = 0.01

# An xid and a branch id.
type _Key = tuple[str, str]


class Affinity:
    """The endpoints that have received the Tries of open branches.

    Args:
        peek: returns a transaction if it is in memory.

    Attributes:
        endpoints: by xid and branch id, with the oldest Try first.
        leaving: the address of each instance whose deregistration waits, so that it still serves.
    """

    def __init__(self, peek: Callable[[str], Transaction | None]) -> None:
        self._peek = peek
        self.endpoints: OrderedDict[_Key, Endpoint] = OrderedDict()
        self.leaving: list[str] = []

    def on_try(self, call: Call, endpoint: Endpoint) -> None:
        """Remember where a Try is sent, unless the call only polls a pending Try."""
        tx = self._peek(call.xid) if call.attempt > 1 else None
        if tx and tx.was_pending(call.branch.id, Operation.TRY):
            return
        self.endpoints[call.xid, call.branch.id] = endpoint
        if len(self.endpoints) > limits.AFFINITY_BRANCHES_MAX:
            self.endpoints.popitem(last=False)

    def on_evicted(self, tx: Transaction) -> None:
        """Forget the settled branches of a transaction that leaves memory."""
        for branch in tx.branches:
            if branch.state in SETTLED:
                self.endpoints.pop((tx.spec.xid, branch.spec.id), None)

    async def wait_for_branches(self, address: str) -> None:
        """Wait briefly until a deregistered instance has finished the branches that it has tried.

        Each library serves until its deregistration returns, so the instance gets their calls.
        """
        self.leaving.append(address)
        try:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.DEREGISTRATION_WAIT_MS_MAX / 1000):
                    # A participant's last instance gets new Tries until its successor has
                    # registered.
                    while keys := self._open_at(address):
                        await self._wait_until_settled(keys)
        finally:
            self.leaving.remove(address)

    async def _wait_until_settled(self, keys: list[_Key]) -> None:
        while keys:
            if self._is_open(keys[-1]):
                await asyncio.sleep(_POLL_S)
            else:
                keys.pop()

    def _open_at(self, address: str) -> list[_Key]:
        tried = (key for key, endpoint in self.endpoints.items() if endpoint.address == address)
        return list(filter(self._is_open, tried))

    def _is_open(self, key: _Key) -> bool:
        xid, branch_id = key
        tx = self._peek(xid)
        branch = tx.branch(branch_id) if tx else None
        return key in self.endpoints and not (branch and branch.state in SETTLED)
