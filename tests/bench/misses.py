"""The reason for each missed budget. A test rejects published results with any other miss."""

import re

# A pattern for the start of a budget's name -> the reason. Delete an entry when its budget is met
# or inconclusive.
REASONS = {
    r"(checkout|one process), 64 clients: rate": (
        "All processes share two cores. With a `def` view and two TCC branches, an order costs "
        "16.3 ms of CPU: 5.3 in the order service, as with unprotected calls, 3.1 in the wallet, "
        "1.6 in the stock, 2.4 in the coordinator and 4.0 in the database. FastAPI and the ORM "
        "take about half of the order service's time, and the rest is spread over many small "
        "steps. With an async view, that service needs 6.6 ms, and 3.4 with unprotected calls. "
        "In one process, all threads share the interpreter's lock, so the CPU of that process "
        "limits the rate: 40 % is the view with `store`, 26 % the wallet's handlers, 21 % the "
        "coordinator with the participants' queues, 7 % the web server, and 6 % the stock."
    ),
    r"(checkout|one process), 1 client: rate": (
        "A lone order shares no commit and no message. It waits in turn for three flushed records "
        "of the journal, the Tries, its own commit and the Confirms, whereas the other systems "
        "have no coordinator and no Confirm. In separate processes, its Python threads sleep about "
        "115 times, and 60 of these sleeps are in the threads of gRPC. In one process, they sleep "
        "about 55 times, and make 5,600 function calls. The coordinator with the participants' "
        "queues takes 38 % of that process's CPU, the view with `store` 24 %, the wallet's "
        "handlers 18 %, the stock 12 %, and the web server 7 %."
    ),
    r".*, (hot row, 64 clients|saga, 1 client): rate / 0\.8\.0": (
        "Each part of the fence's cost serves a guarantee. With the SQL routines and without the "
        "flush, 31 % of a call's CPU in PostgreSQL is the handler's own transaction, and 35 % is "
        "the claim of the fence's row. The routine that ends the handler takes 14 %. The other "
        "20 % are the cursor that rejects an early commit, the time limits and the check of the "
        "fence's id."
    ),
    r".*: coordinator's Python calls / in": (
        "The journal writes through psycopg's public `execute`, which adds about 50 calls to each "
        "of three statements, and the core checks its invariants. Concurrent transactions share "
        "these statements."
    ),
    r"plain, (ORM session, )?1 client: banks' Python calls / in": (
        "Each call opens a cursor that rejects a handler's own commit, watches for lost updates, "
        "and looks for generated values. None of this adds a round trip."
    ),
    r"plain, 1 client, banks on MariaDB: banks' .* / in": (
        "MariaDB cannot reject a handler's own commit, so each call stores its success after the "
        "handler, in one more statement."
    ),
    r"topic, .*: CPU at the larger size": (
        "Both sizes have 1,000 deliveries. Each of 100 subscribers gets only ten of them, so fewer "
        "calls share a request and a commit."
    ),
    r"search for an order number, .*: CPU at the larger size": (
        "A search for a rare word reads one line of the index for each 2,000 transactions."
    ),
    r"bulk retry: rate": (
        "Each retry is still a request of its own, and costs about 3 ms of CPU. Three times the "
        "rate of 0.8.0 is also near the highest `--rate`, which is 1,000 transactions per second."
    ),
}


def reason_for(budget: str) -> str:
    """Return the reason for a missed budget, or "" if the miss has not been examined."""
    return next((text for name, text in REASONS.items() if re.match(name, budget)), "")
