"""The reason for each missed budget. A test rejects a published page with any other miss."""

import re

# A pattern for the start of a budget's name -> the reason. Delete an entry when its budget is met
# or inconclusive.
REASONS = {
    r"Spring over HTTP, interactive, 64 clients: rate": (
        "Each of the block's two further requests costs about 0.6 ms in the coordinator, and as "
        "much in the client; [the profile](profile.md#blocks-over-http) has no single cause."
    ),
    r"statement, 1 client: banks' Python calls / in 0\.3": (
        "Each Try now checks that no column would alter its values, which takes about 150 of the "
        "200 further calls. With 64 clients, the CPU has not grown."
    ),
    r"statement, 1 client, banks on MariaDB: banks' Python calls / in 0\.3": (
        "Each Try now checks that no column would alter its values, which takes about half of the "
        "300 further calls. With 64 clients, the CPU is within its budget."
    ),
    r"plain, async, 64 clients: CPU in ms / in 0\.3": (
        "Turns differ by more than this budget. Twenty further pairs of turns gave 0.74 to 1.37 x, "
        "with a median of 1.04 x, and the Python calls have grown by 3 %."
    ),
    r"statement, 64 clients, journal on MySQL": (
        "MySQL needs more CPU than PostgreSQL, and takes it from the same two cores. Twenty "
        "further pairs of turns gave 66 to 114 %, with a median of 79 %."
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
        "(profile.md#cost-per-batch). Single arrivals reach 81 % of it at a load of 1 x, so the "
        "overload itself costs only 4 %."
    ),
    r"p50 beside one hung": (
        "Turns differ by more than this budget: from 21 to 45 ms beside fast participants, and "
        "from 22 to 42 ms beside the others. A cost of this size is neither shown nor excluded."
    ),
}


def reason_for(budget: str) -> str:
    """Return the reason for a missed budget, or "" if the miss has not been examined."""
    return next((text for name, text in REASONS.items() if re.match(name, budget)), "")
