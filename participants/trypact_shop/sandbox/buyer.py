"""Pays at the sandbox's cashier page, as a buyer does in a browser."""

import httpx

from trypact_shop.contracts.errors import Conflict, NotAnswering

_TIMEOUT_S = 30.0


def pay(url: str, callback: str = "none") -> None:
    """Open a payment page and pay.

    Args:
        url: as PaymentService.OpenPayment returns it.
        callback: the fault in the callback; see `CallbackFault`.

    Raises Conflict if the trade cannot be paid, and NotAnswering.
    """
    with httpx.Client(trust_env=False, timeout=_TIMEOUT_S) as browser:
        try:
            opened = browser.get(url, follow_redirects=True)
            _check(opened)
            _check(browser.post(opened.url, data={"callback": callback}))
        except httpx.HTTPError as error:
            address = httpx.URL(url).netloc.decode()
            raise NotAnswering(f"the gateway does not respond at {address}: {error}") from None


def _check(response: httpx.Response) -> None:
    if response.is_error:
        raise Conflict(response.text.strip())
