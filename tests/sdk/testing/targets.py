"""The ways in which the conformance suite reaches a participant in Python."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from trypact import Participant
from trypact._shared.protocol.signatures import key_of
from trypact.testing._conformance_suite.http_target import HttpTarget
from trypact.testing._conformance_suite.target import LocalTarget, RemoteTarget, Target

from tests.support.http_participant import SECRET, served


@asynccontextmanager
async def target_of(shop: Participant, front: str) -> AsyncIterator[Target]:
    if front == "grpc":
        async with shop.serve() as server:
            yield RemoteTarget(server.endpoint)
    elif front == "http":
        async with served(shop) as url:
            yield HttpTarget(url, key_of(SECRET))
    else:
        yield LocalTarget(lambda: shop)
