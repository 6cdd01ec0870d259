"""Sends the callbacks of paid trades, with retries and injected faults."""

import asyncio
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import ClassVar, Protocol

import httpx
from cryptography.hazmat.primitives.asymmetric import rsa

from trypact_shop.sandbox.faults import CallbackFault
from trypact_shop.sandbox.responses import Responses
from trypact_shop.sandbox.trades import Trade, Trades

logger = logging.getLogger(__name__)

# The delay of a late callback, in seconds.
LATE_S = 1_800
# The answer to an accepted callback. Other answers are errors.
SUCCESS = "success"
_TIMEOUT_S = 10.0


class Clock(Protocol):
    """The time and its passing."""

    def now(self) -> float:
        """Return seconds since 1970."""
        ...

    async def sleep(self, seconds: float) -> None:
        """Wait."""
        ...


@dataclass(repr=False)
class Api(ABC):
    """The API of a payment gateway, and its callbacks to the merchant."""

    # Signs callbacks and responses.
    _key: rsa.RSAPrivateKey
    # Verifies requests.
    _merchant: rsa.RSAPublicKey
    _trades: Trades
    # Injects faults.
    _responses: Responses
    # Returns seconds since 1970.
    _now: Callable[[], float]
    # Time between callbacks until one is accepted, in seconds.
    retry_after_s: ClassVar[tuple[int, ...]]

    @abstractmethod
    def callback(self, trade: Trade, forged: bool) -> tuple[dict[str, str], str]:
        """Return the headers and the body; a forged callback has an invalid signature."""

    @abstractmethod
    def is_accepted(self, response: httpx.Response) -> bool:
        """Whether the merchant's answer ends the retries."""


class Callbacks:
    """Sends callbacks in the background.

    Args:
        apis: the gateways by their names.
        clock: the time and its passing.
        http: sends the callbacks.
    """

    def __init__(self, apis: Mapping[str, Api], clock: Clock, http: httpx.AsyncClient) -> None:
        self._apis = apis
        self._clock = clock
        self._http = http
        # A task for each callback that is sent, or retried later.
        self.sending: set[asyncio.Task[None]] = set()

    def start(self, trade: Trade, fault: CallbackFault) -> None:
        """Send callbacks until one is accepted, or the last retry is over."""
        task = asyncio.create_task(self._repeat(trade, fault))
        self.sending.add(task)
        task.add_done_callback(self.sending.discard)

    async def close(self) -> None:
        """Stop sending callbacks."""
        for task in self.sending:
            task.cancel()
        await asyncio.gather(*self.sending, return_exceptions=True)

    async def _repeat(self, trade: Trade, fault: CallbackFault) -> None:
        if fault == CallbackFault.LOST or not trade.notify_url:
            return
        if fault == CallbackFault.LATE:
            await self._clock.sleep(LATE_S)
        for pause in (*self._apis[trade.gateway].retry_after_s, 0):
            copies = 2 if fault == CallbackFault.TWICE else 1
            forged = fault == CallbackFault.FORGED
            answers = await asyncio.gather(*(self.send(trade, forged) for _ in range(copies)))
            if SUCCESS in answers:
                return
            logger.info("callback of trade %s was answered with %s", trade.out_trade_no, answers)
            if forged:
                fault = CallbackFault.NONE
            await self._clock.sleep(pause)

    async def send(self, trade: Trade, forged: bool = False) -> str:
        """Send one callback; return SUCCESS, or the first characters of another answer."""
        api = self._apis[trade.gateway]
        headers, body = api.callback(trade, forged)
        try:
            response = await self._http.post(
                trade.notify_url, content=body, headers=headers, timeout=_TIMEOUT_S
            )
        except httpx.HTTPError as error:
            return type(error).__name__
        if api.is_accepted(response):
            return SUCCESS
        return f"HTTP {response.status_code} {response.text[:100]}".rstrip()
