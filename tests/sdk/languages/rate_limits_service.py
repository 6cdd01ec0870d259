"""The service of rate_limits.py in Python. The argument has the coordinators' addresses."""

import asyncio
import os
import sys

import httpx
import trypact
from trypact import Call
from trypact.fence import Effect, SqlAlchemyFence, postgresql_engine

provider = httpx.Client(base_url=os.environ["PROVIDER_URL"], trust_env=False)
fence = SqlAlchemyFence(postgresql_engine(os.environ["DATABASE_URL"]))
payments = trypact.Participant("python", fence=fence)


def request(endpoint: str, call: Call[str]) -> trypact.PendingType | None:
    response = provider.post(f"/{endpoint}/{call.request}").raise_for_status()
    return trypact.PENDING if response.status_code == 202 else None


@payments.external().saga("pay", rate_limit=trypact.RateLimit("psp", per_second=8))
class Pay:
    def try_(self, call: Call[str], effect: Effect) -> trypact.PendingType | None:
        return request("pay", call)

    def cancel(self, call: Call[str], effect: Effect) -> None:
        request("cancel", call)


@payments.external().message("refund", rate_limit=trypact.RateLimit("psp", 8, requests=2))
def refund(call: Call[str], effect: Effect) -> None:
    request("read", call)
    request("refund", call)


@payments.external().saga("charge")
class Charge(Pay):
    def try_(self, call: Call[str], effect: Effect) -> trypact.PendingType | None:
        return request("charge", call)


@payments.external().message("notify")
def notify(call: Call[str], effect: Effect) -> None:
    response = provider.post(f"/notify/{call.request}")
    if response.status_code == 429:
        raise trypact.RateLimited(after=float(response.headers["retry-after"]))


async def main() -> None:
    async with payments.serve("127.0.0.1:0", coordinator=sys.argv[1]) as server:
        await server.wait_registered()
        print("the service is ready", flush=True)
        await asyncio.Future()


asyncio.run(main())
