"""The buffer in front of a gRPC stream's writer, which SDK and coordinator share."""

import asyncio

import pytest
from trypact._shared.protocol.send_buffer import BATCH_BYTES_MAX, BATCH_ITEMS_MAX, SendBuffer


def filled(*sizes: int) -> SendBuffer[int]:
    """Return a buffer with an item for each size: 0, 1, 2, ..."""
    buffer = SendBuffer[int]()
    for number, size_bytes in enumerate(sizes):
        buffer.put(number, size_bytes)
    return buffer


async def remaining_batches(buffer: SendBuffer[int]) -> list[list[int]]:
    """Close the buffer and return all batches."""
    buffer.close()
    return [batch async for batch in buffer]


@pytest.mark.parametrize(
    ("items", "batches"),
    [(BATCH_ITEMS_MAX, [BATCH_ITEMS_MAX]), (BATCH_ITEMS_MAX + 1, [BATCH_ITEMS_MAX, 1])],
)
async def test_send_buffer_batches_ready_items_in_order(items: int, batches: list[int]) -> None:
    left = await remaining_batches(filled(*[1] * items))

    assert [len(batch) for batch in left] == batches
    assert [item for batch in left for item in batch] == list(range(items))


@pytest.mark.parametrize(
    ("sizes", "batches"),
    [
        ((BATCH_BYTES_MAX - 1, 1, 1), [[0, 1], [2]]),
        ((BATCH_BYTES_MAX, 1), [[0], [1]]),
        ((BATCH_BYTES_MAX + 1, 1), [[0], [1]]),
        ((1, BATCH_BYTES_MAX + 1, 1), [[0], [1], [2]]),
        ((600_000, 600_000, 1), [[0], [1, 2]]),
    ],
)
async def test_send_buffer_limits_bytes_of_a_batch_except_for_a_single_item(
    sizes: tuple[int, ...], batches: list[list[int]]
) -> None:
    assert await remaining_batches(filled(*sizes)) == batches


async def test_send_buffer_does_not_send_removed_items() -> None:
    buffer = SendBuffer[str]()
    first, second, _ = buffer.put("a", 1), buffer.put("b", 10), buffer.put("c", 100)
    buffer.remove(second)
    assert (len(buffer), buffer.size_bytes) == (2, 101)

    assert await anext(buffer) == ["a", "c"]
    buffer.remove(first)
    assert (len(buffer), buffer.size_bytes) == (0, 0)


async def test_send_buffer_removes_items_by_condition() -> None:
    buffer = filled(BATCH_BYTES_MAX, 2, BATCH_BYTES_MAX - 2)
    buffer.remove_if(lambda number: number == 0)
    assert await remaining_batches(buffer) == [[1, 2]]


async def test_send_buffer_put_wakes_the_waiting_writer() -> None:
    buffer = SendBuffer[int]()
    writer = asyncio.create_task(anext(buffer))
    await asyncio.sleep(0)
    assert not writer.done()
    buffer.put(1, 1)
    assert await writer == [1]


async def test_send_buffer_close_ends_the_waiting_writer() -> None:
    buffer = SendBuffer[int]()
    writer = asyncio.create_task(anext(buffer, None))
    await asyncio.sleep(0)
    buffer.close()
    assert await writer is None
