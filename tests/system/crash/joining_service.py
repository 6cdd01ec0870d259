"""A gRPC service whose method joins the caller's transaction, and a client that calls it.

Both are processes that kill themselves at a chosen point:

* `joining_service serve FILE COORDINATOR LISTEN` runs the participant of `counting_participant`
  together with the service. `BEFORE_ANSWER` kills it after the Try and before the reply.
* `joining_service buy COORDINATOR ADDRESS XID` calls the service in a transaction with a timeout
  of 1 s, and kills itself before the commit.
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import trypact
from trypact._participant.grpc.server import AddServices
from trypact.contrib.interceptors import ClientInterceptor
from trypact.payload import decode, encode

from tests.support.counting_participant import Account, Move, participant_of

BEFORE_ANSWER = "before answer"
TAKE = trypact.Action("account.take", request=Move, result=dict)


def serve(database: str, coordinator: str, listen: str) -> None:
    account = Account(Path(database))
    participant_of(account).run(
        listen,
        coordinator=coordinator,
        instance="account-1",
        services=joining_service(account, trypact.Client(coordinator)),
    )


def joining_service(account: Account, client: trypact.Client) -> AddServices:
    """Return the function that adds the service to a participant's server."""
    join = trypact.joins(client, TAKE)

    @join
    async def joined(request: Move, context: Any) -> dict[str, Any]:
        """Not called: `required=True` rejects a call without a transaction."""
        return {}

    async def take(request: Move, context: Any) -> dict[str, Any]:
        answer = await joined(request, context)
        if request.crash_at == BEFORE_ANSWER:
            account.crash_once()
        return answer

    def add_service(server: grpc.aio.Server) -> None:
        method = grpc.unary_unary_rpc_method_handler(take, lambda data: decode(data, Move), encode)
        handler = grpc.method_handlers_generic_handler("service.Service", {"Take": method})
        server.add_generic_rpc_handlers((handler,))

    return add_service


@asynccontextmanager
async def calling(service: str) -> AsyncIterator[Any]:
    """Yield the service's method, with the interceptor that propagates the transaction."""
    interceptors: Any = [ClientInterceptor()]
    async with grpc.aio.insecure_channel(service, interceptors=interceptors) as channel:
        yield channel.unary_unary("/service.Service/Take", encode, lambda data: decode(data, dict))


async def buy(coordinator: str, service: str, xid: str) -> None:
    async with (
        trypact.Client(coordinator) as client,
        calling(service) as take,
        client.transaction("purchase", xid=xid, timeout=5.0, requires=[]),
    ):
        await take(Move(1))
        os.kill(os.getpid(), signal.SIGKILL)


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    if sys.argv[1] == "serve":
        serve(*sys.argv[2:])
    else:
        asyncio.run(buy(*sys.argv[2:]))
