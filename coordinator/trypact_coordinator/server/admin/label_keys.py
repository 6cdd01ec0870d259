"""The keys of the labels that transactions have, for searches by value only.

The journals index labels as "key value", so a search needs the keys.
"""

import time

from trypact_coordinator.ports import Query
from trypact_coordinator.runtime.coordinator import Coordinator

_TRANSACTIONS_READ = 100
_INTERVAL_S = 10.0
_KEYS_MAX = 64


class LabelKeys:
    """Collects label keys from the newest transactions.

    Args:
        coordinator: owner of the journal.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        # In the order in which they were last seen.
        self._keys: dict[str, None] = {}
        self._read_again_at = 0.0

    async def latest(self) -> tuple[str, ...]:
        """Return at most 64 keys. Reads new transactions at most every 10 seconds."""
        if time.monotonic() >= self._read_again_at:
            page = await self._coordinator.operators.find(Query(), "", _TRANSACTIONS_READ)
            self._read_again_at = time.monotonic() + _INTERVAL_S
            for tx in reversed(page.transactions):
                for key, _ in tx.spec.labels:
                    self._keys.pop(key, None)
                    self._keys[key] = None
            self._keys = dict.fromkeys(tuple(self._keys)[-_KEYS_MAX:])
        return tuple(self._keys)
