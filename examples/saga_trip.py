"""The trip booking: later steps use the booking numbers and prices of earlier steps.

With `trypact dev` in another terminal, name the step that fails:

    $ python saga_trip.py none
    reserved F-17
    reserved C-42
    paid 380 for F-17 and C-42
    issued F-17
    issued C-42
    text message: have a good trip
    $ python saga_trip.py flight
    text message: sorry, your trip is cancelled
    $ python saga_trip.py car
    reserved F-17
    released F-17
    text message: sorry, your trip is cancelled
    $ python saga_trip.py payment
    reserved F-17
    reserved C-42
    released C-42
    released F-17
    text message: sorry, your trip is cancelled
    $ python saga_trip.py ticket
    reserved F-17
    reserved C-42
    paid 380 for F-17 and C-42
    refunded 380 for F-17 and C-42
    released C-42
    released F-17
    text message: sorry, your trip is cancelled
    $ python saga_trip.py voucher
    reserved F-17
    reserved C-42
    paid 380 for F-17 and C-42
    issued F-17
    voided F-17
    refunded 380 for F-17 and C-42
    released C-42
    released F-17
    text message: sorry, your trip is cancelled
"""

import asyncio
import os
import sys
import threading
from contextlib import suppress
from dataclasses import dataclass

import trypact
from sqlalchemy import Connection
from trypact import Call, notice, saga
from trypact.fence import SqlAlchemyFence, sqlite_engine

COORDINATOR = os.environ.get("TRYPACT_SERVER", "127.0.0.1:7000")

fence = SqlAlchemyFence(sqlite_engine("saga_trip.db"))
agency = trypact.Participant("agency", fence=fence)
text_sent = threading.Event()


@dataclass
class Booking:
    number: str
    price: int


OFFERS = {"flight": Booking("F-17", 300), "car": Booking("C-42", 80)}


def refuse_if_selected(step: str) -> None:
    if step == sys.argv[1]:
        raise trypact.Refuse("unavailable")


@agency.saga("reserve")
class Reserve:
    def try_(self, call: Call[str], connection: Connection) -> Booking:
        refuse_if_selected(call.branch_id)
        booking = OFFERS[call.request]
        print("reserved", booking.number)
        return booking

    def cancel(self, call: Call[str], connection: Connection) -> None:
        print("released", call.try_result(Booking).number)


def invoice(call: Call[None]) -> str:
    flight, car = call.result_of("flight", Booking), call.result_of("car", Booking)
    return f"{flight.price + car.price} for {flight.number} and {car.number}"


@agency.saga("pay")
class Pay:
    def try_(self, call: Call[None], connection: Connection) -> None:
        refuse_if_selected(call.branch_id)
        print("paid", invoice(call))

    def cancel(self, call: Call[None], connection: Connection) -> None:
        print("refunded", invoice(call))


@agency.saga("issue")
class Issue:
    def try_(self, call: Call[str], connection: Connection) -> None:
        refuse_if_selected(call.branch_id)
        print("issued", call.result_of(call.request, Booking).number)

    def cancel(self, call: Call[str], connection: Connection) -> None:
        print("voided", call.result_of(call.request, Booking).number)


@agency.notice("text")
def send_text(call: Call[None], connection: Connection) -> None:
    is_booked = call.decision is trypact.Decision.CONFIRM
    print("text message:", "have a good trip" if is_booked else "sorry, your trip is cancelled")
    text_sent.set()


async def main() -> None:
    fence.create_tables()
    async with (
        agency.serve(coordinator=COORDINATOR) as server,
        trypact.Client(COORDINATOR) as client,
    ):
        await server.wait_registered()
        steps = [
            saga("agency.reserve", "flight", id="flight", share_result=True),
            saga("agency.reserve", "car", id="car", after=["flight"], share_result=True),
            saga("agency.pay", id="payment", after=["flight", "car"]),
            saga("agency.issue", "flight", id="ticket", after=["flight", "payment"]),
            saga("agency.issue", "car", id="voucher", after=["car", "ticket"]),
            notice("agency.text", on="any", after=["flight"]),
        ]
        with suppress(trypact.TransactionCancelled):
            await client.execute("trip", steps, wait_until="settled")
        await asyncio.to_thread(text_sent.wait)


asyncio.run(main())
