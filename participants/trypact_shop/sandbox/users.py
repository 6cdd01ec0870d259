"""The users of the sandbox, for the routes whose requests the shop does not sign."""

import base64
import hmac
from collections.abc import Awaitable, Callable, Sequence

from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response

from trypact_shop.contracts.errors import Invalid

Endpoint = Callable[[Request], Awaitable[Response]]

# Pays at the cashier page, reads the text messages and the bill, and injects faults.
OPERATOR = "operator"
# Sends text messages.
SMS = "sms"
# Requests parcel numbers.
EXPRESS = "express"
_NAMES = (OPERATOR, SMS, EXPRESS)


class Users:
    """Checks passwords with HTTP Basic authentication. Raises Invalid.

    Args:
        entries: each is NAME:PASSWORD. Without entries, all requests are allowed.
    """

    def __init__(self, entries: Sequence[str] = ()) -> None:
        self._headers: dict[str, bytes] = {}
        for entry in entries:
            name, _, password = entry.partition(":")
            if name not in _NAMES or not password:
                raise Invalid(
                    "user",
                    f"must be NAME:PASSWORD with one of the names {', '.join(_NAMES)}, "
                    "but an entry has an unknown name or no password",
                )
            self._headers[name] = b"Basic " + base64.b64encode(entry.encode())

    def only(self, name: str, endpoint: Endpoint) -> Endpoint:
        """Return an endpoint that rejects requests without the password of a user."""

        async def checked(request: Request) -> Response:
            sent = request.headers.get("authorization", "").encode()
            if name in self._headers and hmac.compare_digest(sent, self._headers[name]):
                return await endpoint(request)
            challenge = {"WWW-Authenticate": 'Basic realm="sandbox"'}
            return PlainTextResponse(f"the password of the user {name} is needed\n", 401, challenge)

        return checked if self._headers else endpoint
