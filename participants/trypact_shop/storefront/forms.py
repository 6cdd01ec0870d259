"""Protects forms against other sites, double clicks and the browser's Back button.

The state is in memory, as the sign-ins are.
"""

import asyncio
import hashlib
import hmac
import secrets
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, unquote

from starlette.datastructures import URL, FormData
from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from trypact_shop.storefront.limits import REPLIES_MAX, SUBMISSIONS_MAX

# The field of each form, and its name in templates.
TOKEN_FIELD = "form_token"  # noqa: S105
# The random id of a browser, in its session.
_BROWSER = "browser"
# The keys of the session that the next page shows once.
NOTICE_KEYS = ("notice", "is_toast", "next_page")
_REPLY = "reply"


class FormTokens:
    """Signs the forms of each page for its browser and its user.

    Other sites cannot read a token. It stays valid after a sign-in in another tab, but only for its
    own user, so a session that an attacker has planted gives no token of the next user.
    """

    def __init__(self) -> None:
        self._key = secrets.token_bytes()

    def issue(self, request: Request, user_name: str) -> str:
        """Return the token of a new page; the name of a guest is empty."""
        return self._signed(request, f"{secrets.token_urlsafe(12)}.{quote(user_name, safe='')}")

    def user_of(self, request: Request, token: str) -> str | None:
        """Return the name of the user who has opened a form; None if its token is not valid."""
        content = token.partition(".")[2]
        if not hmac.compare_digest(token.encode(), self._signed(request, content).encode()):
            return None
        return unquote(content.partition(".")[2])

    def _signed(self, request: Request, content: str) -> str:
        signature = hmac.digest(self._key, f"{_browser(request)}.{content}".encode(), "sha256")
        return f"{signature.hex()}.{content}"


@dataclass(slots=True)
class _Submission:
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    # After a success: the address of the next page, and its notice.
    location: str = ""
    notice: dict[str, Any] = field(default_factory=dict)


class Submissions:
    """Runs a form once, even if a double click sends it twice.

    A browser shows only the response to the second click, which therefore repeats the first one.
    Each page has its own token, so the same values on a later page are a new submission.
    """

    def __init__(self) -> None:
        self._recent: dict[bytes, _Submission] = {}

    async def once(
        self, request: Request, form: FormData, act: Callable[[], Awaitable[Response]]
    ) -> Response:
        """Return the response of `act`, or the redirect of the same form's earlier success."""
        key = hashlib.sha256(repr((request.url.path, form.multi_items())).encode()).digest()
        submission = _remember(self._recent, key, _Submission(), SUBMISSIONS_MAX)
        async with submission.lock:
            if submission.location:
                request.session.update(submission.notice)
                return RedirectResponse(submission.location, 303)
            response = await act()
            submission.location = response.headers.get("location", "")
            session = request.session
            submission.notice = {name: session[name] for name in NOTICE_KEYS if name in session}
            return response


class Replies:
    """Delivers the page that answers a form with a redirect and a GET request.

    Browsers may not store the pages, so Back and Reload could not show the response to a POST
    request. They show the current page of that address instead, or of the address that the
    response names in `Content-Location`.
    """

    def __init__(self) -> None:
        self._waiting: dict[tuple[str, str], Response] = {}

    def redirect_to(self, request: Request, response: Response) -> Response:
        """Return a redirect to a page; a response that is a redirect stays as it is."""
        if "location" in response.headers:
            return response
        reply = secrets.token_urlsafe(6)
        _remember(self._waiting, (_browser(request), reply), response, REPLIES_MAX)
        address = URL(response.headers.get("content-location") or quote(request.scope["path"]))
        return RedirectResponse(address.include_query_params(**{_REPLY: reply}), 303)

    def take(self, request: Request) -> Response | None:
        """Return the page to which a redirect has led, only the first time."""
        if _REPLY not in request.query_params:
            return None
        return self._waiting.pop((_browser(request), request.query_params[_REPLY]), None)


def _browser(request: Request) -> str:
    return str(request.session.setdefault(_BROWSER, secrets.token_urlsafe()))


def _remember[ValueT](
    values: dict[Any, ValueT], key: object, new: ValueT, count_max: int
) -> ValueT:
    """Return the value of a key, which is `new` if it has none. Forgets the oldest of too many."""
    value = values.setdefault(key, new)
    if len(values) > count_max:
        del values[next(iter(values))]
    return value
