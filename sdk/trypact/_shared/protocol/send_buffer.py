"""Buffer between many producers and the one writer of a gRPC stream."""

import asyncio
from collections.abc import Callable
from typing import Self

BATCH_ITEMS_MAX = 256
# Well under gRPC's default limit for one message, 4 MiB.
BATCH_BYTES_MAX = 1024 * 1024


class SendBuffer[ItemT]:
    """Collects items for one writer, which iterates over batches of them.

    A batch holds everything that is ready when the writer is, up to the two limits above. There is
    no timer. A single item larger than `BATCH_BYTES_MAX` is a batch of its own.
    """

    def __init__(self) -> None:
        # Ticket -> item and its size, oldest first.
        self._items: dict[int, tuple[ItemT, int]] = {}
        self._tickets = 0
        # The size of all buffered items.
        self.size_bytes = 0
        # Set while the writer waits for an item.
        self._waker: asyncio.Future[None] | None = None
        self._closed = False

    def __len__(self) -> int:
        """Return the number of buffered items."""
        return len(self._items)

    def put(self, item: ItemT, size_bytes: int) -> int:
        """Append an item of about that size. Returns a ticket for `remove`."""
        self._tickets = ticket = self._tickets + 1
        self._items[ticket] = (item, size_bytes)
        self.size_bytes += size_bytes
        if self._waker is not None:
            self._wake(self._waker)
        return ticket

    def remove(self, ticket: int) -> None:
        """Remove an item; does nothing if the writer has taken it."""
        _, size_bytes = self._items.pop(ticket, (None, 0))
        self.size_bytes -= size_bytes

    def remove_if(self, condition: Callable[[ItemT], bool]) -> None:
        """Remove all items that fulfil the condition."""
        for ticket in [ticket for ticket, (item, _) in self._items.items() if condition(item)]:
            self.remove(ticket)

    def close(self) -> None:
        """End the iteration after the items that are buffered now."""
        self._closed = True
        if self._waker is not None:
            self._wake(self._waker)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> list[ItemT]:
        while not self._items:
            if self._closed:
                raise StopAsyncIteration
            self._waker = asyncio.get_running_loop().create_future()
            await self._waker
        if len(self._items) > BATCH_ITEMS_MAX or self.size_bytes > BATCH_BYTES_MAX:
            return self._take_full_batch()
        batch = [item for item, _ in self._items.values()]
        self._items.clear()
        self.size_bytes = 0
        return batch

    def _take_full_batch(self) -> list[ItemT]:
        batch: list[ItemT] = []
        tickets: list[int] = []
        batch_bytes = 0
        for ticket, (item, size_bytes) in self._items.items():
            batch_bytes += size_bytes
            if batch and (len(batch) == BATCH_ITEMS_MAX or batch_bytes > BATCH_BYTES_MAX):
                break
            batch.append(item)
            tickets.append(ticket)
        for ticket in tickets:
            self.remove(ticket)
        return batch

    def _wake(self, waker: asyncio.Future[None]) -> None:
        self._waker = None
        if not waker.done():
            waker.set_result(None)
