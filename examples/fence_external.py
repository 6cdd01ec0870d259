"""Charge a card through an external API idempotently: once, even if its response is lost.

With `trypact dev` in another terminal:

    $ python fence_external.py
    Try, state nothing: the card is charged, and the response is lost
    Try, state unknown: the card was charged before
    Confirm, state done: payment-1 is kept
    confirmed, and the card was charged 1 time
"""

import asyncio
import os
from dataclasses import dataclass

import trypact
from trypact import Call, tcc
from trypact.fence import Effect, EffectState, ExternalFence, SqlAlchemyFence, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")

# Only the intents are in a database.
intents = SqlAlchemyFence(sqlite_engine("fence_external.db"))
cards = trypact.Participant("cards", fence=ExternalFence(intents))


class Api:
    """An external payment API with idempotency keys."""

    def __init__(self) -> None:
        self.payments: dict[str, str] = {}

    def charge(self, key: str) -> str:
        self.payments[key] = f"payment-{len(self.payments) + 1}"
        raise TimeoutError("the response is lost")


api = Api()


@dataclass
class Charge:
    cents: int


@cards.tcc("charge")
class Card:
    def try_(self, call: Call[Charge], effect: Effect) -> str:
        if call.request.cents <= 0:
            raise trypact.Refuse("invalid_amount")
        if effect.state is EffectState.UNKNOWN and (payment := api.payments.get(effect.key)):
            print(f"Try, state {effect.state}: the card was charged before")
            return payment
        print(f"Try, state {effect.state}: the card is charged, and the response is lost")
        return api.charge(effect.key)

    def confirm(self, call: Call[Charge], effect: Effect) -> None:
        print(f"Confirm, state {effect.state}: {call.try_result()} is kept")

    def cancel(self, call: Call[Charge], effect: Effect) -> None:
        # Also runs after a Try with an unknown result, so the payment may not exist.
        api.payments.pop(f"{effect.branch}/try", None)


async def main() -> None:
    intents.create_tables()
    async with (
        cards.serve(coordinator=COORDINATOR) as server,
        trypact.Client(COORDINATOR) as client,
    ):
        await server.wait_registered()
        outcome = await client.execute("order", [tcc("cards.charge", Charge(1_200))])
    print(f"{outcome.state}, and the card was charged {len(api.payments)} time")


asyncio.run(main())
