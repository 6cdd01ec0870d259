"""Rejection of gRPC streams with a status that reaches the client."""

import asyncio
from collections.abc import AsyncIterable
from contextlib import suppress

# A stream without a request is rejected after this time.
FIRST_REQUEST_TIMEOUT_S = 1.0


async def discard_first_request(requests: AsyncIterable[bytes]) -> None:
    """Wait briefly for the first request of a stream that the server will reject.

    If a stream ends during a write, grpc.aio replaces its status with INTERNAL. The client would
    then report an internal error instead of its invalid credentials.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(FIRST_REQUEST_TIMEOUT_S):
            await anext(aiter(requests), None)
