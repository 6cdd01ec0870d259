"""The reason for each missed budget. A test rejects a published page with any other miss."""

import re

# A pattern for the start of a budget's name -> the reason. Delete an entry when its budget is met
# or inconclusive.
REASONS = {
    r"statement, 1 client: banks' Python calls / in 0\.3": (
        "Since 0.4.0, each Try checks that no column would alter its values, which took about 150 "
        "of that release's 200 further calls. The count has since fallen by about 60."
    ),
    r"statement, 1 client, banks on MariaDB: banks' Python calls / in 0\.3": (
        "Since 0.4.0, each Try checks that no column would alter its values, which took about half "
        "of that release's 300 further calls. The count has since grown by about 10."
    ),
    r"checkout, 64 clients: rate": (
        "All processes share two cores. The order service costs about as much CPU as with "
        "unprotected calls, but the coordinator, its journal and the Confirms are added."
    ),
    r"checkout, 1 client: rate": (
        "A lone order shares no commit and no message. It waits in turn for three flushed records "
        "of the journal, the Tries, its own commit and the Confirms, whereas the other systems "
        "have no coordinator and no Confirm."
    ),
    r"(Go|Spring) over HTTP, 64 clients: plain": (
        "The routines need a fifth fewer instructions than in 0.5.0, but the database uses less "
        "than half of the CPU, and each call still has its own request and its own commit."
    ),
}


def reason_for(budget: str) -> str:
    """Return the reason for a missed budget, or "" if the miss has not been examined."""
    return next((text for name, text in REASONS.items() if re.match(name, budget)), "")
