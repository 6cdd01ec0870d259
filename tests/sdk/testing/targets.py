"""The ways in which the conformance suite reaches a participant in Python."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from trypact import Participant
from trypact._shared.protocol.signatures import key_of
from trypact.testing._conformance import RestartableParticipant
from trypact_coordinator.testing.conformance.http_target import HttpTarget
from trypact_coordinator.testing.conformance.target import LocalTarget, RemoteTarget, Target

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
        yield LocalTarget(RestartableParticipant(lambda: shop))
