"""Random transactions of all kinds for the clients of a run."""

import random
from collections.abc import Sequence
from typing import Any, NamedTuple

from msgspec.structs import replace
from trypact_coordinator.core.transaction import BranchSpec, DeliverOn, Kind, Spec
from trypact_coordinator.core.validation import fingerprint
from trypact_coordinator.runtime.transactions.wait_conditions import WaitUntil

from tests.coordinator.sim.participants import plan

SITES = ("inventory", "balance", "member")
TOPIC = "order.paid"
# The xid of the transaction with all kinds of branches, which every run has.
MIXED = "mixed"
SUBSCRIBERS = ("balance", "member")
# The ids of the reservation and of the payment in an order that is paid later.
STOCK, PAY = "stock", "pay"
# The id of the pivot in a return.
REFUND = "refund"


class Job(NamedTuple):
    """One transaction, and the behaviour of its client."""

    spec: Spec
    branches: tuple[BranchSpec, ...]
    # For interactive transactions: the deliveries, and the last request.
    deliveries: tuple[BranchSpec, ...]
    ending: str
    until: WaitUntil
    starts_us: int
    # Number of errors after which the client gives up.
    retries: int

    def sent_with(self, tried: Sequence[BranchSpec]) -> tuple[BranchSpec, ...]:
        """Return the deliveries after Cancel that are sent with the latest Try."""
        known = {branch.id for branch in tried}
        deliveries = []
        for delivery in self.deliveries:
            if delivery.on is not DeliverOn.CONFIRM and known.issuperset(delivery.after):
                known.add(delivery.id)
                deliveries.append(delivery)
        return tuple(deliveries)


def draw_jobs(rng: random.Random, count: int, busy_us: int) -> list[Job]:
    """Draw the jobs of one run. One of them has all kinds of branches."""
    drawn = [_draw_job(rng, f"x{n}", busy_us) for n in range(count)]
    charge = rng.choice(("ok", "ok", "refused", "pending"))
    return [*drawn, draw_mixed(rng, charge, busy_us)]


def draw_repeated_runs(rng: random.Random, jobs: Sequence[Job]) -> list[Job]:
    """Draw further runs of some interactive transactions, at the same time or later.

    A run can have one branch more than the first one, and another ending.
    """
    runs = []
    for job in jobs:
        if job.spec.interactive and rng.random() < 0.3:
            more = (_draw_branch(rng, "more", Kind.TCC, []),) if rng.random() < 0.5 else ()
            run = job._replace(
                branches=job.branches + more,
                ending=rng.choice(("commit", "commit", "commit", "rollback", "vanish")),
                starts_us=max(0, job.starts_us + rng.choice((-20_000, 0, 20_000, 500_000))),
            )
            runs.append(run)
    return runs


def _draw_job(rng: random.Random, xid: str, busy_us: int) -> Job:
    interactive = rng.random() < 0.35
    branches: list[BranchSpec] = []
    for n in range(rng.randint(1, 4)):
        kind = rng.choice((Kind.TCC, Kind.TCC, Kind.SAGA, Kind.SAGA, Kind.MESSAGE, Kind.NOTICE))
        branches.append(_draw_branch(rng, f"b{n}", kind, branches))
    if not interactive and rng.random() < 0.35:
        branches = _with_pivot(rng, branches)
    timeout_ms = rng.choice((50, 300, 2_000, 10_000))
    return _job(rng, xid, branches, timeout_ms, busy_us, interactive=interactive)


def _job(
    rng: random.Random,
    xid: str,
    branches: Sequence[BranchSpec],
    timeout_ms: int,
    busy_us: int,
    *,
    interactive: bool = False,
) -> Job:
    tried = tuple(b for b in branches if not (interactive and b.is_delivery))
    late = tuple(b for b in branches if interactive and b.is_delivery)
    name = "order.submit"
    spec = Spec(
        xid=xid,
        name=name,
        timeout_ms=timeout_ms,
        fingerprint=fingerprint(name, timeout_ms, () if interactive else tried),
        interactive=interactive,
    )
    return Job(
        spec=spec,
        branches=tried,
        deliveries=late,
        ending=rng.choice(("commit", "commit", "commit", "rollback", "vanish")),
        until=rng.choice((WaitUntil.DECIDED, WaitUntil.SETTLED)),
        starts_us=rng.randint(0, busy_us),
        retries=rng.choice((0, 1, 100, 100)),
    )


def draw_mixed(rng: random.Random, charge: str, busy_us: int) -> Job:
    """Draw a transaction with all kinds of branches, whose pivot returns `charge`.

    It also has an expiring reservation, retry budgets, a topic and a delayed message.
    """

    def spec(branch_id: str, kind: Kind, *after: str, amount: int = 0, **more: Any) -> BranchSpec:
        outcome = more.pop("outcome", "ok")
        action = "" if "topic" in more else f"{rng.choice(SITES)}.do"
        return BranchSpec(branch_id, kind, action, plan(amount, outcome), after, **more)

    branches = (
        spec("seat", Kind.TCC, amount=2, outcome=rng.choice(("ok", "brief")), retry_for_ms=1_500),
        spec("rent", Kind.SAGA, "seat", amount=1, attempts_max=6),
        spec("charge", Kind.SAGA, "seat", "rent", amount=1, outcome=charge, pivot=True),
        spec("stamp", Kind.SAGA, "charge", outcome=rng.choice(("ok", "refused"))),
        spec("paid", Kind.MESSAGE, "stamp", topic=TOPIC),
        spec("close", Kind.MESSAGE, "seat", delay_ms=700, on=DeliverOn.ANY),
        spec("sorry", Kind.MESSAGE, "rent", on=DeliverOn.CANCEL),
        spec("hint", Kind.NOTICE, "close", on=DeliverOn.ANY, attempts_max=rng.choice((1, 6))),
    )
    return _job(rng, MIXED, branches, 2_000, busy_us)


def draw_order(rng: random.Random, xid: str, busy_us: int) -> Job:
    """Draw a one-shot transaction with a branch at each site, none of which is after another."""
    branches = [
        replace(_draw_branch(rng, site, rng.choice((Kind.TCC, Kind.SAGA)), []), action=f"{site}.do")
        for site in SITES
    ]
    if rng.random() < 0.35:
        branches = _with_pivot(rng, branches)
    return _job(rng, xid, branches, rng.choice((300, 2_000, 10_000)), busy_us)


def draw_payment(rng: random.Random, xid: str, busy_us: int) -> Job:
    """Draw an order that is paid later. The outcome of its reservation can be its milliseconds."""

    def spec(branch_id: str, kind: Kind, outcome: str, *after: str, **more: Any) -> BranchSpec:
        action = f"{rng.choice(SITES)}.do"
        return BranchSpec(branch_id, kind, action, plan(1, outcome), after, **more)

    timeout_ms = rng.choice((1_000, 4_000, 8_000))
    held = rng.choice(("ok", "ok", str(timeout_ms + 1_000), str(timeout_ms + 7_000)))
    branches = [
        spec(STOCK, Kind.TCC, held),
        spec(PAY, Kind.SAGA, "pending", STOCK, attempts_max=rng.choice((0, 2)), share_result=True),
        spec("mail", Kind.MESSAGE, "ok", PAY, on=DeliverOn.ANY),
    ]
    if rng.random() < 0.3:
        branches.append(spec("ship", Kind.SAGA, "ok", PAY))
    return _job(rng, xid, branches, timeout_ms, busy_us)


def draw_return(rng: random.Random, xid: str, busy_us: int) -> Job:
    """Draw a return, whose pivot is a refund."""
    stock, refund, mail = (f"{rng.choice(SITES)}.do" for _ in range(3))
    branches = [
        BranchSpec(STOCK, Kind.TCC, stock, plan(1)),
        BranchSpec(REFUND, Kind.SAGA, refund, plan(1), (STOCK,), pivot=True),
        BranchSpec("mail", Kind.MESSAGE, mail, plan(1), (REFUND,), DeliverOn.ANY),
    ]
    return _job(rng, xid, branches, 4_000, busy_us)


def _draw_branch(
    rng: random.Random, branch_id: str, kind: Kind, before: list[BranchSpec]
) -> BranchSpec:
    delivery = kind in (Kind.MESSAGE, Kind.NOTICE)
    names = [b.id for b in before if (delivery or not b.is_delivery) and not b.topic]
    topic = TOPIC if kind is Kind.MESSAGE and rng.random() < 0.4 else ""
    # Only the reservation of a tcc branch can expire.
    brief = ("brief",) * 2 if kind is Kind.TCC else ()
    outcome = rng.choice(("ok",) * 10 + ("refused", "pending", "declined") + brief)
    return BranchSpec(
        id=branch_id,
        kind=kind,
        action="" if topic else f"{rng.choice(SITES)}.do",
        topic=topic,
        payload=plan(rng.randint(1, 4), outcome),
        after=tuple(rng.sample(names, k=min(len(names), rng.choice((0, 1, 1, 2))))),
        on=rng.choice(tuple(DeliverOn)) if delivery else DeliverOn.CONFIRM,
        delay_ms=rng.choice((0, 0, 30, 700)) if delivery else 0,
        attempts_max=rng.choice((0, 0, 0, 2, 6)) if kind is not Kind.MESSAGE else 0,
        retry_for_ms=rng.choice((0, 0, 0, 150)) if kind is not Kind.MESSAGE else 0,
        share_result=not delivery and len(before) == 1,
    )


def _with_pivot(rng: random.Random, branches: list[BranchSpec]) -> list[BranchSpec]:
    """Add a pivot after all tcc and saga branches, and up to two steps after it."""
    tried = tuple(b.id for b in branches if not b.is_delivery)
    outcome = rng.choice(("ok",) * 4 + ("refused", "pending", "declined"))
    pivot = BranchSpec(
        "pivot",
        Kind.SAGA,
        f"{rng.choice(SITES)}.do",
        plan(rng.randint(1, 4), outcome),
        after=tried,
        pivot=True,
    )
    branches = [*branches, pivot]
    for n in range(rng.randint(0, 2)):
        named = ("pivot", "forward0") if n and rng.random() < 0.5 else ("pivot",)
        # The amount is 0, because a step after the pivot must succeed in the end.
        payload = plan(0, rng.choice(("ok", "ok", "refused", "pending")))
        action = f"{rng.choice(SITES)}.do"
        branches.append(BranchSpec(f"forward{n}", Kind.SAGA, action, payload, after=named))
    return branches
