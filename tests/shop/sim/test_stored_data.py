"""The databases of each earlier format open, and their open orders can be finished.

`write_dump.py` has written the dumps with the code of those releases.
"""

import asyncio
import json
import random
import sqlite3
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import pytest
from google.protobuf.json_format import ParseDict
from trypact import payload
from trypact_shop.demo import invariants
from trypact_shop.demo.orders import Answers
from trypact_shop.sandbox.trades import Trade
from trypact_shop.v1 import order_pb2, return_pb2

from tests.shop.sim import checks
from tests.shop.sim.actions import Purchase, refund, submit
from tests.shop.sim.databases import PARTICIPANTS, Database, open_databases
from tests.shop.sim.market import Market, pay
from tests.shop.sim.shop import virtual_system
from tests.support.virtual_loop import StandaloneEnvironment

pytestmark = pytest.mark.long

DUMPS = Path(__file__).with_name("dumps")
# Later than the last change in a dump, in seconds of virtual time.
_OPENED_AT_S = 600


@pytest.fixture(params=["0.5.0", "0.6.0", "0.8.0"])
def dump(request: pytest.FixtureRequest) -> Iterator[ZipFile]:
    with ZipFile(DUMPS / f"{request.param}.zip") as opened:
        yield opened


@pytest.fixture
def databases(dump: ZipFile, tmp_path: Path) -> Iterator[Mapping[str, Database]]:
    for name in PARTICIPANTS:
        with closing(sqlite3.connect(tmp_path / f"{name}.db")) as connection:
            connection.executescript(dump.read(f"{name}.sql").decode())
    with open_databases(tmp_path) as opened:
        yield opened


async def read_orders(market: Market, dump: ZipFile) -> dict[str, Purchase]:
    """Return the orders of a dump; each must still have all that its release has returned."""
    purchases = {}
    for name, stored in json.loads(dump.read("orders.json")).items():
        request = ParseDict(stored["request"], order_pb2.SubmitOrderRequest())
        before = ParseDict(stored["order"], order_pb2.Order())
        purchases[name] = Purchase(market, random.Random(1), request, [before])
        now = await purchases[name].read()
        for field, value in before.ListFields():
            assert getattr(now, field.name) == value, (name, field.name)
    return purchases


async def finish_return(purchase: Purchase) -> None:
    query = return_pb2.ListReturnsRequest(order_id=purchase.order_id)
    (opened,) = (await purchase.returns.ListReturns(query)).returns
    parcel = order_pb2.Parcel(express_company="SF", parcel_number="SF2")
    for step in ("AGREE", "SEND_BACK", "RECEIVE", "AGREE"):
        answer = return_pb2.ChangeReturnRequest(
            return_id=opened.return_id, step=f"RETURN_STEP_{step}", parcel=parcel
        )
        await purchase.returns.ChangeReturn(answer)


async def test_shop_finishes_the_open_orders_of_an_earlier_release(
    dump: ZipFile, databases: Mapping[str, Database]
) -> None:
    loop: Any = asyncio.get_running_loop()
    await asyncio.sleep(_OPENED_AT_S)
    participants = [each.service.participant(each.fence) for each in databases.values()]
    with virtual_system(loop):
        async with StandaloneEnvironment(participants) as env:
            market = Market(databases, env, {}, 60)
            for line in dump.read("trades.jsonl").splitlines():
                market.sandbox.gateway.trades.open(payload.decode(line, Trade))
            await market.start_process("order")
            orders = await read_orders(market, dump)
            for name in sorted(databases.keys() - {"order"}):
                await market.start_process(name)

            await submit(orders["pending"])
            await pay(orders["unpaid"])
            await finish_return(orders["returned"])
            orders["new"] = await market.buy(buyer=3, request_id="new", money_paid_cents=None)
            await asyncio.sleep(60)
            for name in sorted(orders.keys() - {"cancelled", "refused", "returned"}):
                await refund(orders[name])
            await checks.wait_settled(market, quiet_s=20)

            answers, statuses = Answers(), {}
            for name, purchase in orders.items():
                answers.add(purchase.request, await purchase.read())
                statuses[name] = purchase.answers[-1].status
            sections = await market.run_blocking(invariants.sections, market, answers)

    cancelled = dict.fromkeys(("cancelled", "refused"), order_pb2.ORDER_STATUS_CANCELLED)
    assert statuses == dict.fromkeys(orders, order_pb2.ORDER_STATUS_CLOSED) | cancelled
    assert [check for section in sections for check in section.checks if not check.holds] == []
