"""The steps of the demo: orders, crashes, refunds and invariants."""

import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor, as_completed
from datetime import datetime

from trypact_shop import seed
from trypact_shop.clock import now_us
from trypact_shop.credentials import token_path
from trypact_shop.demo import backlog, first_order, invariants, money_back, orders, payments
from trypact_shop.demo.cluster import STUCK_ATTEMPTS_VARIABLE, DemoFailed, ShopCluster, wait_for
from trypact_shop.demo.console import DemoConsole
from trypact_shop.demo.endings import Ending, end, outcome
from trypact_shop.demo.orders import Answers
from trypact_shop.runtime.process.endpoints import EVENTS_VARIABLE
from trypact_shop.runtime.process.failpoint import VARIABLE as PARTICIPANT_FAILPOINT
from trypact_shop.v1 import inventory_pb2, member_pb2, order_pb2, payment_pb2

COORDINATOR_FAILPOINT = "TRYPACT_FAILPOINT"
# Orders of which a part or all is refunded.
REFUNDS = 30
# Orders that are placed while the consumer of their events is down.
BACKLOG = 20
# Orders in flight when a process is killed.
IN_FLIGHT = 4
# Time limit for a crash, its detection and the recovery, in seconds.
_CRASH_TIMEOUT_S = 30.0
_CRASH_ATTEMPTS = 8
_SETTLE_TIMEOUT_S = 30.0
# Participants that must have refused at least one order.
_REFUSING_PARTICIPANTS = {"order", "inventory", "coupon", "balance"}

Pending = list[tuple[order_pb2.SubmitOrderRequest, "Future[order_pb2.Order]"]]


class Demo:
    """One run of the demo."""

    def __init__(
        self, cluster: ShopCluster, show: DemoConsole, buyers: ThreadPoolExecutor, buyer_count: int
    ) -> None:
        self._cluster = cluster
        self._show = show
        self._buyers = buyers
        self._buyer_count = buyer_count
        self._answers = Answers()
        # The orders that were not paid at once, by their request id.
        self._endings: dict[str, Ending] = {}

    def run(self, order_count: int) -> bool:
        """Run all steps; return whether all invariants hold. Raises DemoFailed or ChildFailed."""
        self.open()
        self.buy_first()
        self.sell(order_count)
        self.crash_payment()
        self.crash_participant()
        self.crash_coordinator()
        self.crash_consumer()
        self.give_money_back()
        return self.check_invariants()

    # ------------------------------------------------------------ the steps

    def open(self) -> None:
        """Start all processes and add the sample data."""
        self._show.step(
            "Start the shop",
            "A coordinator, eleven services with a database each, and a payment gateway.",
        )
        cluster = self._cluster
        cluster.open()
        everyone = orders.buyers_of(self._buyer_count)
        seed.stock_goods(cluster.channels["inventory"])
        for buyer in everyone:
            seed.open_account(cluster.channels["balance"], buyer)
            seed.issue_coupons(cluster.channels["coupon"], buyer)
            seed.register(cluster.channels["member"], buyer)
        cluster.order.BlockBuyer(
            order_pb2.BlockBuyerRequest(user_id=orders.BLOCKED_BUYER, reason="returned bricks")
        )
        coupons = sum(len(buyer.coupon_ids) for buyer in everyone)
        self._show.success(
            f"coordinator at {cluster.server}, {len(seed.GOODS)} goods,"
            f" {len(everyone)} buyers, {coupons} coupons"
        )
        self._show.success(f"web console until the end of the demo: {cluster.console_url}")
        token = token_path(cluster.children.credentials, "console")
        self._show.success(f"each service has its own token; for the console, use {token}")

    def buy_first(self) -> None:
        """Buy one order step by step."""
        self._show.step("One order, from the cart to the receipt", "Each line is a transaction.")
        self._first = first_order.buy(self._cluster, 1, self._show.transaction)

    def sell(self, count: int) -> None:
        """Place orders of all buyers concurrently."""
        self._show.step(
            f"{self._buyer_count} buyers place {count} orders at once",
            "Each order is one transaction: order, stock, coupon and balance, or none.",
        )
        started_at = time.monotonic()
        with self._show.progress() as bar:
            task = bar.add_task("orders", total=count)
            pending = self._place_all(orders.planned(count, self._buyer_count))
            for _ in as_completed(future for _, future in pending):
                bar.advance(task)
        self._collect(pending)
        seconds = time.monotonic() - started_at
        answers = self._answers
        self._show.success(
            f"{len(answers.confirmed)} confirmed, {len(answers.refused)} refused"
            f" in {seconds:.1f} s; refused orders hold nothing"
        )
        refusals = sorted(
            (order.refusal.participant, order.refusal.code.replace("_", " "))
            for order in answers.refused
        )
        self._show.counts(("refused by", "reason"), Counter(refusals))
        missing = _REFUSING_PARTICIPANTS - {participant for participant, _ in refusals}
        if missing:
            raise DemoFailed(f"nothing was refused by {', '.join(sorted(missing))}")
        self._end_unpaid()

    def crash_payment(self) -> None:
        """Kill the payment service after it has accepted a callback."""
        self._show.step(
            "The payment service is killed after it has accepted a payment",
            "Its database has the payment and a message, so the order must be paid.",
        )
        cluster, payment = self._cluster, self._cluster.participants["payment"]
        request = orders.simple("payment-crash", 2, money_paid_cents=0)
        order_id = orders.place(cluster, request).order_id
        page = payments.open_page(cluster, order_id)
        # Without the coordinator the transaction of the payment cannot start.
        with cluster.coordinator.suspended():
            payments.pay(cluster, order_id, page, payment_pb2.PAYMENT_STATUS_RECEIVED)
            payment.kill()
        self._show.crash("payment was killed (kill -9) before the order was paid")
        started_at = time.monotonic()
        payment.start(cluster.environment())
        payments.wait_for_status(cluster, order_id, payment_pb2.PAYMENT_STATUS_ACCEPTED)
        self._answers.add(request, self._cluster.get_order(order_id))
        self._show.success(
            f"payment restarted: the order is paid {time.monotonic() - started_at:.1f} s later"
        )

    def crash_participant(self) -> None:
        """Kill the balance service between its Try and its Confirm."""
        self._show.step(
            "The balance service is killed between Try and Confirm",
            "The decision is Confirm, so the frozen money must still be spent.",
        )
        cluster, balance = self._cluster, self._cluster.participants["balance"]
        balance.stop()
        # Only this step shows a stuck transaction.
        cluster.coordinator.stop()
        cluster.coordinator.start({STUCK_ATTEMPTS_VARIABLE: "3"})
        balance.start(cluster.environment() | {PARTICIPANT_FAILPOINT: "balance.freeze:confirm"})
        pending = self._place_all(self._simple_orders("participant-crash"))
        balance.wait_killed(_CRASH_TIMEOUT_S)
        self._show.crash(f"balance was killed (kill -9) with {len(pending)} orders in flight")
        stuck = wait_for(
            "a transaction is stuck", lambda: self._stuck("balance"), _CRASH_TIMEOUT_S, 0
        )
        self._run("tx", "stuck")
        self._run("tx", "explain", stuck)
        started_at = time.monotonic()
        balance.start(cluster.environment())
        self._wait_until_settled(pending)
        # An order can be incomplete in the answer that its buyer got while it was stuck.
        outcomes = self._collect(self._place_all([request for request, _ in pending]))
        self._show.success(
            f"balance restarted: {outcomes} {time.monotonic() - started_at:.1f} s later"
        )

    def crash_coordinator(self) -> None:
        """Kill the coordinator after a decision is durable and before it is sent."""
        self._show.step(
            "The coordinator is killed between decision and Confirm",
            "The decision is only in the journal, and must still be applied.",
        )
        cluster, coordinator = self._cluster, self._cluster.coordinator
        # The failpoint may hit a transaction of an earlier step instead of an order.
        for attempt in range(_CRASH_ATTEMPTS):
            coordinator.stop()
            coordinator.start({COORDINATOR_FAILPOINT: "after-decision"})
            pending = self._place_all(self._simple_orders(f"coordinator-crash-{attempt}"))
            coordinator.wait_killed(_CRASH_TIMEOUT_S)
            killed_at_us, started_at = now_us(), time.monotonic()
            stocks = cluster.inventory.GetStock(inventory_pb2.GetStockRequest()).stocks
            held = sum(stock.undecided for stock in stocks)
            self._show.crash(f"the coordinator was killed (kill -9); Tries hold {held} pieces")
            coordinator.start()
            outcomes = f"{self._collect(pending)} {time.monotonic() - started_at:.1f} s later"
            if xid := self._decided_before(pending, killed_at_us):
                self._show.success(f"the coordinator recovered from its journal: {outcomes}")
                self._run("tx", "show", xid)
                return
        raise DemoFailed("the coordinator was never killed after the decision of an order")

    def crash_consumer(self) -> None:
        """Kill the member service, and let it drain a backlog with duplicates."""
        self._show.step(
            "The consumer of the order events is killed",
            "The member service sums what each buyer has spent, from events in Redis Streams."
            " Its inbox must add each event once.",
        )
        cluster, member = self._cluster, self._cluster.participants["member"]
        broker = cluster.environment()[EVENTS_VARIABLE]

        def counted() -> int:
            wait_for("an empty backlog", lambda: not backlog.waiting(broker), _SETTLE_TIMEOUT_S)
            return cluster.member.GetSpending(
                member_pb2.GetSpendingRequest(), wait_for_ready=True
            ).paid_orders

        before = counted()
        member.kill()
        pending = self._place_all(self._simple_orders("consumer-crash", BACKLOG))
        self._collect(pending)
        paid = sum(not future.result().HasField("refusal") for _, future in pending)
        wait_for("a backlog", lambda: backlog.waiting(broker) >= paid, _CRASH_TIMEOUT_S)
        self._show.crash(f"member was killed (kill -9); {backlog.waiting(broker)} events wait")
        backlog.rewind(broker)
        waiting = backlog.waiting(broker)
        self._show.crash(f"Redis also redelivers all earlier events: {waiting} events wait")
        started_at = time.monotonic()
        member.start(cluster.environment())
        added = counted() - before
        self._show.success(
            f"member restarted: its inbox ignored {waiting - added} duplicates and added {added}"
            f" events in {time.monotonic() - started_at:.1f} s"
        )

    def give_money_back(self) -> None:
        """Refund and return pieces of paid orders."""
        self._show.step(
            "Buyers get their money back",
            "A refund takes its part of each means of payment, to the cent.",
        )
        paid = [
            (request_id, order)
            for request_id, order in self._answers.orders.items()
            if order.status == order_pb2.ORDER_STATUS_PAID and order.price_cents
        ][:REFUNDS]

        def give_back(number: int) -> int:
            order = paid[number][1]
            if number % 3 == 2:
                return money_back.return_piece(self._cluster, order)
            return money_back.refund(self._cluster, order, single_piece=number % 3 == 1)

        cents = list(self._buyers.map(give_back, range(len(paid))))
        for request_id, order in paid:
            self._answers.orders[request_id] = self._cluster.get_order(order.order_id)
        for kind, text in enumerate(money_back.KINDS):
            part = cents[kind::3]
            self._show.success(f"{len(part)} {text}: {sum(part) / 100:,.2f} were refunded")

    def check_invariants(self) -> bool:
        """Wait until every transaction is closed, and check the invariants."""
        self._show.step(
            "Every invariant holds",
            "Checked in the participants' databases and against the buyers' answers.",
        )
        self._show_endings()
        self._check_settlement()
        # A transaction can become scheduled, or open again, between two searches.
        searches = ("--open", "--scheduled", "--open")
        wait_for(
            "every transaction is closed",
            lambda: not any(self._cluster.transactions("list", each) for each in searches),
            _SETTLE_TIMEOUT_S,
            0,
        )
        invariants.wait_for_warehouses(self._cluster)
        sections = invariants.sections(self._cluster, self._answers)
        sections.append(invariants.wait_for_events(self._cluster, self._answers))
        self._show.invariants(sections)
        checks = [check for section in sections for check in section.checks]
        broken = sum(not check.holds for check in checks)
        if broken:
            self._show.failure(f"{broken} of {len(checks)} invariants do not hold")
        else:
            self._show.success(
                f"all {len(checks)} hold: no order was lost, duplicated or partially applied"
            )
        return not broken

    # ------------------------------------------------------------ helpers

    def _run(self, *words: str) -> None:
        """Run a trypact command and print its output."""
        output = self._cluster.command(*words, width=self._show.terminal_width)
        self._show.terminal(" ".join(("trypact", *words)), output)

    def _end_unpaid(self) -> None:
        """Place orders without the balance, and end each in another way."""
        endings = list(Ending) * 2
        requests = [
            orders.simple(f"unpaid-{number}", number % self._buyer_count + 1, money_paid_cents=0)
            for number in range(len(endings))
        ]

        def place_and_end(request: order_pb2.SubmitOrderRequest, ending: Ending) -> order_pb2.Order:
            order = orders.place(self._cluster, request)
            end(self._cluster, order.order_id, ending)
            return order

        for request, order in zip(
            requests, self._buyers.map(place_and_end, requests, endings), strict=True
        ):
            self._answers.add(request, order)
        self._endings = {
            request.request_id: ending for request, ending in zip(requests, endings, strict=True)
        }
        self._show.success(
            f"{len(requests)} more orders are paid at the gateway, cancelled, or both"
        )

    def _show_endings(self) -> None:
        """Wait for the orders that were not paid at once, and show how they ended."""
        counts: Counter[tuple[str, ...]] = Counter()
        for request_id, ending in self._endings.items():
            order_id = self._answers.orders[request_id].order_id
            order, refunded_cents = outcome(self._cluster, order_id)
            self._answers.orders[request_id] = order
            status = order_pb2.OrderStatus.Name(order.status).removeprefix("ORDER_STATUS_")
            refund = f"{refunded_cents / 100:.2f} refunded" if refunded_cents else ""
            counts[ending.value, status.lower(), refund] += 1
        self._show.counts(("payment", "order", "money"), counts)

    def _check_settlement(self) -> None:
        """Wait until the first order is settled."""
        order_id = self._first.order_id
        orders.wait_for_status(self._cluster, order_id, order_pb2.ORDER_STATUS_COMPLETED)
        self._answers.orders["first"] = self._cluster.get_order(order_id)
        self._show.success("the order of step 2 is settled: its sellers have their money")

    def _simple_orders(
        self, name: str, count: int = IN_FLIGHT
    ) -> list[order_pb2.SubmitOrderRequest]:
        buyers = [1, 2, 3]
        return [orders.simple(f"{name}-{n}", buyers[n % len(buyers)]) for n in range(count)]

    def _place_all(self, requests: list[order_pb2.SubmitOrderRequest]) -> Pending:
        return [
            (request, self._buyers.submit(orders.place, self._cluster, request))
            for request in requests
        ]

    def _collect(self, pending: Pending) -> str:
        """Add the answers; return how many orders were confirmed and cancelled."""
        confirmed = 0
        for request, future in pending:
            order = future.result()
            self._answers.add(request, order)
            confirmed += order.status != order_pb2.ORDER_STATUS_CANCELLED
        cancelled = len(pending) - confirmed
        outcomes = f"{confirmed} {'order was' if confirmed == 1 else 'orders were'} confirmed"
        return f"{outcomes} and {cancelled} cancelled" if cancelled else outcomes

    def _wait_until_settled(self, pending: Pending) -> None:
        xids = [future.result().xid for _, future in pending]
        wait_for(
            "the orders are settled",
            lambda: all(
                row["summary"]["settled_at"] for row in self._cluster.transactions("show", *xids)
            ),
            _SETTLE_TIMEOUT_S,
            0,
        )

    def _decided_before(self, pending: Pending, instant_us: int) -> str:
        """Return a transaction that was decided before an instant; "" if there is none."""
        xids = [future.result().xid for _, future in pending]
        for row in self._cluster.transactions("show", *xids):
            if datetime.fromisoformat(row["decided_at"]).timestamp() * 1e6 < instant_us:
                return str(row["summary"]["xid"])
        return ""

    def _stuck(self, participant: str) -> str:
        """Return a stuck transaction that waits for the participant."""
        for row in self._cluster.transactions("list", "--stuck", "--participant", participant):
            if row["stuck_reason"]:
                return str(row["xid"])
        return ""
