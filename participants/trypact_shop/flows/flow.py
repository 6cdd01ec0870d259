"""The base class of flows, which runs a flow as a global transaction and retries it safely."""

import hashlib
from abc import ABC, abstractmethod
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar, Literal

import trypact

from trypact_shop.contracts import notification

# The timeout of one transaction in seconds.
TIMEOUT_S = 10.0
# The timeout of a transaction that `begin` starts.
BACKGROUND_TIMEOUT_S = 86_400.0
# A call of `run` starts at most this many transactions.
TRANSACTIONS_MAX = 3
# The value of a label has at most 256 bytes, and an order number has 16 digits.
IDS_IN_LABEL_MAX = 15


@dataclass(frozen=True, slots=True)
class Refused:
    """The participant that refused, with the code and the text of its refusal."""

    participant: str
    code: str
    text: str = ""

    @property
    def reason(self) -> str:
        """Code and text as the SDK encodes them, for logs and for a single column."""
        return trypact.Refuse(self.code, self.text).reason

    @classmethod
    def of(cls, participant: str, refusal: trypact.Refuse) -> Refused:
        """Return a participant's refusal. Its code is "refused" if the participant gave none."""
        return cls(participant, refusal.code or "refused", refusal.text)


@dataclass(frozen=True, slots=True)
class Flow(ABC):
    """A global transaction that changes an order. A subclass defines its name, key and branches."""

    # The name of the transaction, such as "order.pay".
    name: ClassVar[str]

    order_id: int
    buyer_user_id: int

    @property
    @abstractmethod
    def key(self) -> str:
        """The id of this change. A flow with the same key is the same transaction."""

    @property
    def title(self) -> str:
        """The name that operators see. A subclass may add its step to `name`."""
        return self.name

    @abstractmethod
    def branches(self) -> list[trypact.Branch]:
        """Return the branches. They must not change when the flow is retried."""

    def sms(self, event: str = "") -> trypact.Branch:
        """Return the branch that notifies the buyer of this flow, or of a more specific event."""
        request = notification.SendRequest(self.order_id, self.buyer_user_id, event or self.name)
        return trypact.notice(notification.SEND, request, id="sms")

    async def run(self, client: trypact.Client) -> Refused | None:
        """Execute the flow; return the refusal, or None if it was confirmed.

        A transaction that no participant refused, for example because its deadline passed, is
        started again. It is safe to run the same flow again. Each call then starts or joins a new
        transaction, so a flow also succeeds after a long outage.

        Raises TransactionCancelled after TRANSACTIONS_MAX transactions without a business answer,
        and other TrypactErrors while the outcome is unknown or a Cancel blocks the next attempt.
        """
        first_xid = self.first_xid(self.key)
        try:
            return await self._run_attempts(client, first_xid)
        except trypact.errors.XidConflict:
            # An earlier request had other content, such as another reason. Both can run, because
            # the branch `order` excludes one of them.
            content = hashlib.blake2b(repr(self.branches()).encode(), digest_size=8).hexdigest()
            return await self._run_attempts(client, f"{first_xid}-{content}")

    async def begin(self, client: trypact.Client) -> str:
        """Start the flow without waiting for its outcome; return the xid for `wait_for_flow`.

        A retried call starts another transaction only after the last one was cancelled and has
        settled.

        Raises TrypactErrors if it is unknown whether the flow was started.
        """
        xid = (await client.attempt(self.first_xid(self.key))).xid
        # `wait_for_flow` returns the refusal.
        with suppress(trypact.TransactionCancelled):
            await self._execute(client, xid, BACKGROUND_TIMEOUT_S, "begun")
        return xid

    @classmethod
    async def find(cls, client: trypact.Client, key: str) -> str:
        """Return the xid of the last transaction of the flow with a key; "" if none was started."""
        return await client.last_xid(cls.first_xid(key))

    @classmethod
    def first_xid(cls, key: str) -> str:
        """Return the xid of a flow's first transaction, which is the key of its attempts."""
        return f"{cls.name}-{key}"

    async def _run_attempts(self, client: trypact.Client, first_xid: str) -> Refused | None:
        xid, executed = first_xid, 0
        while True:
            executed += 1
            try:
                await self._execute(client, xid, TIMEOUT_S, "settled")
            except trypact.TransactionCancelled as cancelled:
                if cancelled.refused_branch_id:
                    return refusal(cancelled.outcome)
                if executed == TRANSACTIONS_MAX:
                    raise
            else:
                return None
            xid = await _next_xid(client, first_xid, xid)

    async def _execute(
        self,
        client: trypact.Client,
        xid: str,
        timeout_s: float,
        wait_until: Literal["begun", "settled"],
    ) -> None:
        await client.execute(
            self.title,
            self.branches(),
            xid=xid,
            timeout=timeout_s,
            labels=labels(self.order_id, self.buyer_user_id),
            wait_until=wait_until,
        )


async def _next_xid(client: trypact.Client, key: str, cancelled_xid: str) -> str:
    """Return the xid to execute after a transaction that was cancelled without a refusal.

    The last transaction of another call comes first, because its refusal is final even while a
    Cancel is stuck. Only a new attempt has to wait for the Cancels.
    """
    # Any later xid comes from a lookup of this call, so it needs no second one.
    if cancelled_xid == key and (last_xid := await client.last_xid(key)) != key:
        return last_xid
    attempt = await client.attempt(key)
    # Another call may have started a transaction since the lookup.
    return attempt.xid if attempt.last_xid == cancelled_xid else attempt.last_xid


async def wait_for_flow(client: trypact.Client, xid: str, wait_s: float) -> Refused | None:
    """Wait for the outcome of a flow that was started with `begin`; return the refusal.

    Also returns None if the flow is not decided after `wait_s` seconds.
    """
    try:
        outcome = await client.wait(xid, request_timeout=wait_s)
    except trypact.OutcomeUnknown:
        return None
    return refusal(outcome) if outcome.cancelled else None


def labels(order_id: int, buyer_user_id: int) -> dict[str, str]:
    """Return the labels that all transactions of an order have."""
    return {"order": str(order_id), "buyer": str(buyer_user_id)}


def refusal(outcome: trypact.Outcome) -> Refused:
    """Return which participant refused a cancelled transaction, and why."""
    decisive = outcome.refused_branch_id or outcome.failed_branch_id
    by = next(
        (b.action.partition(".")[0] for b in outcome.branches if b.id == decisive), "coordinator"
    )
    if not outcome.branches:
        return Refused(by, "expired", "it was not confirmed in time")
    # The reason of a failed branch is technical, so the buyer gets a general text.
    if outcome.failed_branch_id:
        return Refused(by, "failed", "try again later")
    if outcome.refusal is None:
        return Refused(by, "cancelled", outcome.reason)
    return Refused.of(by, outcome.refusal)
