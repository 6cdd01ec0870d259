"""Charge a card through an external API idempotently: once, even if its response is lost.

With `trypact dev` in another terminal:

    $ python fence_external.py
    Try, state nothing: charging payment-1
    Try, state unknown: charging payment-1
    Confirm, state done: payment-1 is kept
    confirmed, and the card was charged 1 time
"""

import asyncio
import os
from dataclasses import dataclass

import trypact
from trypact import Call, tcc
from trypact.fence import Effect, SqlAlchemyFence, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")

# Only the intents are in a database.
intents = SqlAlchemyFence(sqlite_engine("fence_external.db"))
cards = trypact.Participant("cards", fence=intents)


class Api:
    """An external payment API with idempotency keys."""

    def __init__(self) -> None:
        self.ids_by_key: dict[str, str] = {}
        self.statuses: dict[str, str] = {}

    def create(self, key: str) -> str:
        payment = self.ids_by_key.setdefault(key, f"payment-{len(self.ids_by_key) + 1}")
        self.statuses.setdefault(payment, "open")
        return payment

    def charge(self, payment: str) -> None:
        if self.statuses[payment] == "cancelled":
            raise ValueError("the payment is cancelled")
        if self.statuses[payment] == "open":
            self.statuses[payment] = "paid"
            raise TimeoutError("the response is lost")

    def close_or_refund(self, payment: str) -> None:
        self.statuses[payment] = "cancelled"


api = Api()


@dataclass
class Charge:
    cents: int


@cards.external().tcc("charge")
class Card:
    def try_(self, call: Call[Charge], effect: Effect) -> str:
        if call.request.cents <= 0:
            raise trypact.Refuse("invalid_amount")
        payment = api.create(key=f"{effect.branch}/create")
        print(f"Try, state {effect.state}: charging {payment}")
        api.charge(payment)
        return payment

    def confirm(self, call: Call[Charge], effect: Effect) -> None:
        print(f"Confirm, state {effect.state}: {call.try_result()} is kept")

    def cancel(self, call: Call[Charge], effect: Effect) -> None:
        # The Try's requests may still be on their way, and must then find a cancelled payment.
        api.close_or_refund(call.try_result() or api.create(key=f"{effect.branch}/create"))


async def main() -> None:
    intents.create_tables()
    async with (
        cards.serve(coordinator=COORDINATOR) as server,
        trypact.Client(COORDINATOR) as client,
    ):
        await server.wait_registered()
        outcome = await client.execute("order", [tcc("cards.charge", Charge(1_200))])
    charges = list(api.statuses.values()).count("paid")
    print(f"{outcome.state}, and the card was charged {charges} time")


asyncio.run(main())
