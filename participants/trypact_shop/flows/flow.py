"""Runs a flow as a global transaction, and repeats it safely."""

import hashlib
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal, Protocol

import trypact

# The timeout of one transaction in seconds.
TIMEOUT_S = 10.0
# The timeout of a transaction that `begin` starts.
BACKGROUND_TIMEOUT_S = 86_400.0
# A call of `run` starts at most this many transactions.
TRANSACTIONS_MAX = 3


class Flow(Protocol):
    """A global transaction that changes an order."""

    @property
    def name(self) -> str:
        """The name of the transaction, such as "order.pay"."""
        ...

    @property
    def key(self) -> str:
        """The id of this change. A flow with the same key is the same transaction."""
        ...

    @property
    def order_id(self) -> int:
        """The order."""
        ...

    @property
    def buyer_user_id(self) -> int:
        """The order's buyer."""
        ...

    def branches(self) -> list[trypact.Branch]:
        """Return the branches. They must not change when the flow is repeated."""
        ...


@dataclass(frozen=True, slots=True)
class Refused:
    """The participant that refused, and its reason."""

    participant: str
    reason: str


async def run(client: trypact.Client, flow: Flow) -> Refused | None:
    """Execute a flow; return the refusal, or None if it was confirmed.

    A transaction that no participant refused, for example because its deadline passed, is started
    again. It is safe to call this again with the same flow. Each call then starts or joins a new
    transaction, so a flow also succeeds after a long outage.

    Raises TransactionCancelled after TRANSACTIONS_MAX transactions without a business answer, and
    other TrypactErrors while the outcome is unknown.
    """
    key = _key(flow.name, flow.key)
    try:
        return await _run_attempts(client, flow, key)
    except trypact.errors.XidConflict:
        # Of a request with other content, such as another reason. Both can run, because the branch
        # `order` excludes one of them.
        content = hashlib.blake2b(repr(flow.branches()).encode(), digest_size=8).hexdigest()
        return await _run_attempts(client, flow, f"{key}-{content}")


async def _run_attempts(client: trypact.Client, flow: Flow, key: str) -> Refused | None:
    xid, executed = key, 0
    while True:
        executed += 1
        try:
            await _execute(client, flow, xid, TIMEOUT_S, "settled")
        except trypact.TransactionCancelled as cancelled:
            if cancelled.refused_branch_id:
                return refusal(cancelled.outcome)
            if executed == TRANSACTIONS_MAX:
                raise
        else:
            return None
        attempt = await client.attempt(key)
        # The last transaction of another call comes first, because its refusal is final.
        xid = attempt.xid if attempt.last_xid == xid else attempt.last_xid


async def begin(client: trypact.Client, flow: Flow) -> str:
    """Start a flow without waiting for its outcome; return the xid for `wait`.

    A repeated call starts another transaction only if the last one was cancelled.

    Raises TrypactErrors if it is unknown whether the flow was started.
    """
    xid = (await client.attempt(_key(flow.name, flow.key))).xid
    # `wait` returns the refusal.
    with suppress(trypact.TransactionCancelled):
        await _execute(client, flow, xid, BACKGROUND_TIMEOUT_S, "begun")
    return xid


async def find(client: trypact.Client, name: str, key: str) -> str:
    """Return the xid of the last transaction of a flow; "" if none was started."""
    return (await client.attempt(_key(name, key))).last_xid


async def wait(client: trypact.Client, xid: str, wait_s: float) -> Refused | None:
    """Wait for the outcome of a flow that was started with `begin`; return the refusal.

    Returns None also if the flow is not decided after `wait_s` seconds.
    """
    try:
        outcome = await client.wait(xid, request_timeout=wait_s)
    except trypact.OutcomeUnknown:
        return None
    return refusal(outcome) if outcome.cancelled else None


async def _execute(
    client: trypact.Client,
    flow: Flow,
    xid: str,
    timeout_s: float,
    wait_until: Literal["begun", "settled"],
) -> None:
    await client.execute(
        flow.name,
        flow.branches(),
        xid=xid,
        timeout=timeout_s,
        labels=labels(flow.order_id, flow.buyer_user_id),
        wait_until=wait_until,
    )


def _key(name: str, key: str) -> str:
    """Return the xid of the first transaction of a flow, which is the key of its attempts."""
    return f"{name}-{key}"


def labels(order_id: int, buyer_user_id: int) -> dict[str, str]:
    """Return the labels that all transactions of an order have."""
    return {"order": str(order_id), "buyer": str(buyer_user_id)}


def refusal(outcome: trypact.Outcome) -> Refused:
    """Return which participant refused a cancelled transaction, and why."""
    decisive = outcome.refused_branch_id or outcome.failed_branch_id
    by = next(
        (b.action.partition(".")[0] for b in outcome.branches if b.id == decisive), "coordinator"
    )
    # The reason of a failed branch, or of a transaction that never started, is not for the buyer.
    has_failed = outcome.failed_branch_id or not outcome.branches
    return Refused(by, "failed: try again later" if has_failed else outcome.reason)
