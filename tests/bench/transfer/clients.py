"""The clients of the transfer: `python -m tests.bench.transfer.clients PORT COORDINATOR`.

A POST request describes a turn. The response has its seconds, and for each transfer the sender,
the receiver, the amount that was moved, and the seconds of latency.
"""

import asyncio
import itertools
import os
import random
import sys
import time
from types import SimpleNamespace

import aiohttp
import trypact
from aiohttp import web
from trypact import new_xid

from tests.bench.transfer.loads import MONEY, ORDERED_FORMS, REFUSED_OF_TEN


class Clients:
    def __init__(self, coordinator: str) -> None:
        self._client = trypact.Client(coordinator)
        self._session = aiohttp.ClientSession(os.environ["TRYPACT_URL"])

    async def run_turn(self, request: web.Request) -> web.Response:
        turn = SimpleNamespace(**await request.json())
        transfers, numbers, start = [], itertools.count(), time.perf_counter()

        async def transfer(form: str) -> None:
            sender, receiver = random.randint(1, turn.senders), random.randint(1, turn.receivers)
            is_refused = next(numbers) % 10 >= 10 - REFUSED_OF_TEN.get(form, 0)
            n, began = MONEY + 1 if is_refused else turn.amount, time.perf_counter()
            moves = {turn.debit: {"id": sender, "n": n}, turn.credit: {"id": receiver, "n": n}}
            try:
                await self._execute(form, moves)
            except trypact.TransactionCancelled:
                if not is_refused:
                    raise
            transfers.append(
                (sender, receiver, 0 if is_refused else n, time.perf_counter() - began)
            )

        async def client() -> None:
            await transfer(turn.form)
            while time.perf_counter() < start + turn.seconds:
                await transfer(turn.form)
            if turn.form == "decided":
                # The last transfer waits for its Confirms, so that the turn includes their queue.
                await transfer("")

        await asyncio.gather(*(client() for _ in range(turn.clients)))
        return web.json_response((time.perf_counter() - start, transfers))

    async def _execute(self, form: str, moves: dict[str, dict[str, int]]) -> None:
        if form == "http":
            branches = [{"action": action, "payload": move} for action, move in moves.items()]
            body = {"name": "transfer", "branches": branches}
            async with self._session.put(f"/v1/transactions/{new_xid()}", json=body) as response:
                text = await response.text()
            assert response.status == 200, text
        elif form == "restate":
            async with self._session.post("/bank/transfer", json=[*moves.values()]) as response:
                text = await response.text()
            assert response.status == 200, text
        elif form == "saga":
            debit, credit = moves.items()
            steps = [trypact.saga(*debit, id="debit"), trypact.saga(*credit, after=["debit"])]
            await self._client.execute("transfer", steps)
        elif form in ORDERED_FORMS:
            debit, credit = moves.items()
            steps = [trypact.tcc(*debit, id="debit"), trypact.tcc(*credit, after=["debit"])]
            await self._client.execute("transfer", steps)
        elif form == "interactive":
            async with self._client.transaction("transfer") as transaction:
                for action, move in moves.items():
                    await transaction.try_(action, move)
        else:
            await self._client.execute(
                "transfer",
                [trypact.tcc(*move) for move in moves.items()],
                wait_until="decided" if form == "decided" else "settled",
            )


async def application(coordinator: str) -> web.Application:
    app = web.Application()
    app.router.add_post("/", Clients(coordinator).run_turn)
    return app


if __name__ == "__main__":
    web.run_app(application(sys.argv[2]), host="127.0.0.1", port=int(sys.argv[1]))
