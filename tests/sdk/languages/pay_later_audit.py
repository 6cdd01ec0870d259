"""Random buyers, a bank whose refunds fail, and kills of each process of a pay-later shop."""

import asyncio
import random
from collections.abc import Sequence

from tests.sdk.languages.pay_later import COORDINATORS, QUICK_POLLS, Order, Shop
from tests.sdk.languages.provider import Gate
from tests.support import cli
from tests.support.servers.mysql import MySqlServer
from tests.support.servers.postgres import PostgresServer
from tests.support.waiting import SECONDS_MAX, last_for, until

BUYERS = 6
# Fewer than the stock of tea.
ORDERS_MAX = 900
CARDS = ("good", "twice", "lost", "declined", "debit", "slow_refund")
type DatabaseServer = PostgresServer | MySqlServer


def _kill(server: DatabaseServer) -> None:
    if isinstance(server, MySqlServer):
        # With the settings of the tests, it would lose its latest commits.
        server.execute("SET GLOBAL innodb_flush_log_at_trx_commit = 1")
        server.execute("FLUSH ENGINE LOGS")
    server.kill()


class Audit:
    """Runs the load and the faults, and then lets the shop compare its rows with the payments."""

    def __init__(self, shop: Shop, databases: Sequence[DatabaseServer], seed: int) -> None:
        self._shop = shop
        self._databases = databases
        self._rng = random.Random(seed)

    async def run(self, rounds: int) -> None:
        """Kill each process `rounds` times. Raises AssertionError if an order is wrong."""
        shop = self._shop
        await shop.restart_coordinators(QUICK_POLLS)
        shop.provider.loses_response = lambda: self._rng.random() < 0.05
        killing = asyncio.create_task(self._kill_each_process(rounds))
        buyers = [self._keep_buying(killing) for _ in range(BUYERS)]
        await asyncio.gather(killing, self._keep_banking(killing), *buyers)
        shop.provider.loses_response = lambda: False
        shop.connect()
        try:
            await until(self._has_ended, period_s=0.5, seconds_max=6 * SECONDS_MAX)
        except TimeoutError as error:
            error.add_note((await cli.run("tx", "list", "--open", server=shop.servers)).out)
            raise
        await shop.check()

    async def _kill_each_process(self, rounds: int) -> None:
        victims: list[str | DatabaseServer] = ["shop", *COORDINATORS, *self._databases]
        for _ in range(rounds):
            for victim in self._rng.sample(victims, len(victims)):
                await self._until_more_pages()
                await last_for(self._rng.uniform(0, 3))
                if isinstance(victim, str):
                    self._shop.kill(victim)
                    await self._shop.start(victim)
                else:
                    await asyncio.to_thread(_kill, victim)
                    # It starts in this thread, because a server ends with its starting thread.
                    victim.start()
                    # Without TLS, Java's driver for MySQL needs an earlier login of its account.
                    victim.execute("SELECT 1")

    async def _until_more_pages(self) -> None:
        """Wait until the shop has recovered, so that each kill interrupts orders."""

        def count() -> int:
            return sum(bool(order.pages) for order in self._shop.orders)

        before = count()
        await until(lambda: count() >= before + BUYERS, period_s=0.2, seconds_max=4 * SECONDS_MAX)

    async def _keep_buying(self, killing: asyncio.Task[None]) -> None:
        # The first order of each buyer is certain to need a refund.
        await self._pay_after_the_withdrawal()
        plans = (self._pay, self._pay_and_withdraw, self._pay_after_the_withdrawal, self._charge)
        while not killing.done() and len(self._shop.orders) < ORDERS_MAX:
            await self._rng.choice(plans)()
            await last_for(self._rng.uniform(0, 1))

    async def _place(self, saved_card: str = "") -> Order:
        """Click twice. Some orders get a 500, which the provider replays."""
        order = self._shop.order(saved_card=saved_card)
        if self._rng.random() < 0.2:
            await self._shop.plan_error(order)
        await asyncio.gather(self._shop.place(order), self._shop.place(order))
        return order

    async def _charge(self) -> None:
        await self._place(self._rng.choice(("good", "lost", "declined")))

    async def _pay(self) -> None:
        if (order := await self._place()).pages:
            await self._shop.pay(order, self._rng.choice(CARDS))

    async def _pay_and_withdraw(self) -> None:
        if (order := await self._place()).pages:
            card = self._rng.choice(CARDS)
            await asyncio.gather(self._shop.withdraw(order), self._shop.pay(order, card))

    async def _pay_after_the_withdrawal(self) -> None:
        if (order := await self._place()).pages:
            closing = self._shop.provider.add_gate(Gate(), "close", order.xid)
            await self._shop.withdraw(order)
            await self._shop.pay(order, self._rng.choice(("good", "twice", "slow_refund")))
            closing.open()

    async def _keep_banking(self, killing: asyncio.Task[None]) -> None:
        while not killing.done():
            await self._bank()
            await last_for(1)

    async def _bank(self) -> bool:
        """End the debits and slow refunds, and fail first refunds. Return whether any was due."""
        was_due = False
        for order in list(self._shop.orders):
            if (payment := self._shop.payment(order)) is None:
                continue
            # Only its webhook reveals a late failure.
            fails = payment.refunds == 1 and payment.card != "lost"
            if payment.status == "processing":
                await self._shop.finish_at_the_bank(order, fails=self._rng.random() < 0.5)
            elif payment.status == "refunding" or (payment.status == "refunded" and fails):
                await self._shop.finish_at_the_bank(order, fails=fails)
            else:
                continue
            was_due = True
        return was_due

    async def _has_ended(self) -> bool:
        if await self._bank() or self._shop.provider.open_webhooks:
            return False
        return await self._shop.is_idle() and not await self._bank()
