"""The reason for each missed budget. A test rejects a published page with any other miss."""

import re

# A pattern for the start of a budget's name -> the reason. Delete an entry when its budget is met.
REASONS = {
    r"statement, 1 client, banks on MariaDB: banks' Python calls / in 0\.1": (
        "A lone statement runs as a batch of one. Of its 660 further calls, a third are PyMySQL's "
        "for more columns and values; most others are in the scheduler and the batch."
    ),
    r"plain, 1 client: banks' Python calls / in 0\.1": (
        "The scheduler keeps a slow handler from blocking the others, which costs 100 of the 230 "
        "further calls."
    ),
    r"plain, Django, 1 client: banks' Python calls": (
        "psycopg needs 150 more calls, mostly to describe the columns of the fence's row, and the "
        "scheduler 70. The CPU is within its budget."
    ),
    r"order of the shop": (
        "The figure is older than the batch handlers of `order.create` and `balance.freeze`; "
        "[measure it again](../how-to/benchmark.md#last-release)."
    ),
    r"plain, 64 clients / its reference": (
        "The reference has no deadlines, scheduler or checks of the handler, and serves only calls "
        "that succeed. Only a batch shares these costs; [the profile](profile.md#plain-handlers) "
        "has no single cause."
    ),
    r"plain, `shares_commit`, 64 clients: rate": (
        "Nearly half of the remaining CPU of a call is the handler's own statement in SQLAlchemy; "
        "see [the profile](profile.md#functions-that-share-a-commit)."
    ),
    r"coordinator, 75 s at three times its capacity: throughput": (
        "The capacity is that of clients in lockstep, which form [the largest batches]"
        "(profile.md#cost-per-batch). Single arrivals reach 77 % of it at a load of 1 x, so the "
        "overload itself costs only 2 %."
    ),
    r"throughput beside one hung": (
        "Turns differ by more than this budget. Twelve pairs of turns gave 74 to 111 %, with a "
        "mean of 94 %, so a cost of a few per cent is neither shown nor excluded."
    ),
}


def reason_for(budget: str) -> str:
    """Return the reason for a missed budget, or "" if the miss has not been examined."""
    return next((text for name, text in REASONS.items() if re.match(name, budget)), "")
