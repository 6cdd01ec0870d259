"""Seven sequences of calls to an HTTP participant, which are judged by the rows that they leave.

The tcc action under test receives `{"sku": ..., "n": ..., "then": ...}`, and changes the table of
`STOCK`. Try moves `n` pieces from `free` to `held`, Confirm takes them from `held`, and Cancel
moves them back. After its write, Try refuses if `then` is "refuse", and fails if it is "raise".
"""

import json
import re
import secrets
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

from trypact._shared.protocol.signatures import key_of, signed_headers

from tests.support.language_services import SECRET, connect
from tests.support.routines import body, skip_body
from tests.support.waiting import SECONDS_MAX

STOCK = "CREATE TABLE stock (sku VARCHAR(64) PRIMARY KEY, free INT NOT NULL, held INT NOT NULL)"
UNCHANGED, HELD, SOLD = (10, 0), (8, 2), (8, 0)


@dataclass(frozen=True)
class Step:
    """A call for 2 of 10 pieces, the key of its right answer, and the right row after it."""

    operation: str
    answer: str
    row: tuple[int, int]
    then: str = ""
    # Of concurrent copies, one must get the right answer; the others may lose a deadlock.
    copies: int = 1


_TRY, _CONFIRM = Step("try", "ok", HELD), Step("confirm", "ok", SOLD)
_CANCEL = Step("cancel", "ok", UNCHANGED)
SEQUENCES = {
    "try, confirm": (_TRY, _CONFIRM),
    "try, cancel": (_TRY, _CANCEL),
    "duplicates": (
        *(Step("try", "ok", HELD, copies=3), _TRY),
        *(Step("confirm", "ok", SOLD, copies=3), _CONFIRM),
    ),
    "cancel before try": (_CANCEL, Step("try", "refused", UNCHANGED)),
    "refusal after a write": (Step("try", "refused", UNCHANGED, then="refuse"), _CANCEL),
    "exception, then retry": (Step("try", "error", UNCHANGED, then="raise"), _TRY, _CONFIRM),
    "skipped confirm": (_TRY, Step("skip", "closed", HELD), Step("confirm", "refused", HELD)),
}


@dataclass(frozen=True)
class StockAction:
    """An action at the URL of a route, and its database in PostgreSQL, MySQL or MariaDB."""

    route: str
    name: str
    database_url: str
    secret: str = SECRET

    def add_item(self, free: int = 10) -> str:
        """Insert a row, and return its sku."""
        sku = secrets.token_hex(8)
        self._query(f"INSERT INTO stock (sku, free, held) VALUES ('{sku}', {free}, 0)")
        return sku

    def row(self, sku: str) -> tuple[int, int]:
        """Return the committed numbers of free and held pieces."""
        ((free, held),) = self._query(f"SELECT free, held FROM stock WHERE sku = '{sku}'")
        return free, held

    def call(self, operation: str, sku: str, then: str = "") -> dict[str, Any]:
        """Send a call for 2 pieces, whose xid is the sku, and return the answer.

        The operation "skip" skips the Confirm.
        """
        if operation == "skip":
            return self.post(skip_body("confirm", sku, self.name))
        return self.send(operation, sku, {"sku": sku, "n": 2, "then": then})

    def send(self, operation: str, xid: str, payload: object, **fields: Any) -> dict[str, Any]:
        """Send a call, and return the answer as `post` does."""
        fields = {"action": self.name, "timeout_ms": int(SECONDS_MAX * 1000), **fields}
        return self.post(body(operation, xid, json.dumps(payload), **fields))

    def post(self, text: str) -> dict[str, Any]:
        """Send a signed body. Return the answer, or the `status` and `text` of another response."""
        data = text.encode()
        now_s = int(time.time())  # noqa: TID251 - another process checks the signature
        headers = signed_headers([key_of(self.secret)], secrets.token_hex(8), now_s, data)
        headers["content-type"] = "application/json"
        request = urllib.request.Request(self.route, data, headers)
        try:
            response = urllib.request.urlopen(request, timeout=SECONDS_MAX)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            if response.headers.get_content_type() == "application/json":
                # Each language and driver has other classes of exceptions.
                fields = json.load(response).items()
                return {key: value for key, value in fields if not key.startswith("exception")}
            return {"status": response.status, "text": response.read().decode()}

    def _query(self, statement: str) -> Any:
        without_driver = re.sub(r"^(\w+)\+\w+", r"\1", self.database_url)
        with connect(without_driver) as run:
            return run(statement)


def judge(action: StockAction) -> dict[str, str]:
    """Run all sequences, and return the first fault of each sequence that has one."""
    faults = {name: _first_fault(action, steps) for name, steps in SEQUENCES.items()}
    return {name: fault for name, fault in faults.items() if fault}


def _first_fault(action: StockAction, steps: tuple[Step, ...]) -> str | None:
    sku = action.add_item()
    for step in steps:
        with ThreadPoolExecutor(step.copies) as pool:
            calls = [
                pool.submit(action.call, step.operation, sku, step.then) for _ in range(step.copies)
            ]
        answers, row = [call.result() for call in calls], action.row(sku)
        if row != step.row or not any(step.answer in answer for answer in answers):
            return f"expected {step}, but the row is {row} after the answers {answers}"
    return None
