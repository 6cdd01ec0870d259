"""The users who are signed in. A cookie contains only the id of a sign-in.

The shop, the office and the platform each have a cookie of their own, so a sign-in to one of these
areas never changes the account of a tab that shows another.
"""

import secrets
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response

from trypact_shop.runtime.calls.callers import Caller, Role
from trypact_shop.storefront.limits import SIGN_IN_LIFETIME_S, SIGN_INS_MAX, SIGN_INS_OF_USER_MAX


@dataclass(frozen=True, slots=True)
class Area:
    """The pages that share a sign-in.

    Attributes:
        prefix: the beginning of the paths of its pages.
        home: the path of its first page.
    """

    name: str
    prefix: str
    home: str

    @property
    def cookie(self) -> str:
        """The name of the cookie with the id of the sign-in."""
        return f"{self.name}_sign_in"


# Any account can buy in the shop. The other areas need their role.
SHOP = Area("shop", "", "/")
AREAS: dict[str, Area] = {
    Role.BUYER: SHOP,
    Role.SELLER: Area("office", "/office", "/office/ship"),
    Role.PLATFORM: Area("platform", "/platform", "/platform/returns"),
}


def area_of(path: str) -> Area:
    """Return the area of a page."""
    first = "/" + path.removeprefix("/").partition("/")[0]
    return next((area for area in AREAS.values() if area.prefix == first), SHOP)


@dataclass(frozen=True, slots=True)
class User:
    """A signed-in user; without an id, a guest.

    Attributes:
        shop_ids: the shops of a seller.
    """

    user_id: int = 0
    name: str = ""
    role: str = Role.BUYER
    shop_ids: Sequence[int] = ()

    @property
    def caller(self) -> Caller:
        """The user for the services, in the pages of sellers and of the platform."""
        return Caller(Role(self.role), frozenset(self.shop_ids), user_id=self.user_id)


class SignIns:
    """The sign-ins of one process, in memory, so that no other process accepts their ids."""

    def __init__(self, now: Callable[[], float] = time.monotonic) -> None:
        self._now = now
        # The user and the end of each sign-in, oldest first.
        self._sign_ins: dict[str, tuple[User, float]] = {}

    def start(self, user: User) -> str:
        """Return the id of a new sign-in. Above a limit, the oldest sign-in ends."""
        own = [key for key, (each, _) in self._sign_ins.items() if each.user_id == user.user_id]
        if len(own) >= SIGN_INS_OF_USER_MAX:
            self.end(own[0])
        elif len(self._sign_ins) >= SIGN_INS_MAX:
            self.end(next(iter(self._sign_ins)))
        sign_in_id = secrets.token_urlsafe()
        self._sign_ins[sign_in_id] = user, self._now() + SIGN_IN_LIFETIME_S
        return sign_in_id

    def user_of(self, sign_in_id: str) -> User:
        """Return the user of a sign-in, or a guest if it has ended."""
        user, ends_at = self._sign_ins.get(sign_in_id, (User(), 0.0))
        return user if self._now() < ends_at else User()

    def end(self, sign_in_id: str) -> None:
        """End a sign-in, for all copies of its cookie."""
        self._sign_ins.pop(sign_in_id, None)


class SignInCookies:
    """The sign-ins of each browser, by area.

    They are not in the session's cookie, because each response can replace that cookie with the
    contents that its request had, and would undo a concurrent sign-in in another tab.

    Args:
        https: whether browsers may send the cookies only by HTTPS.
    """

    def __init__(self, *, https: bool) -> None:
        self._https = https
        self._sign_ins = SignIns()

    def user_of(self, request: Request, area: Area) -> User:
        """Return the user of a browser in an area; a guest unless its role may enter the area."""
        # A user can copy the id of a sign-in into the cookie of another area.
        user = self._sign_ins.user_of(request.cookies.get(area.cookie, ""))
        return user if area in (SHOP, AREAS[user.role]) else User()

    def start(self, request: Request, response: Response, area: Area, user: User) -> None:
        """Replace the user of a browser in an area."""
        self.end(request, area)
        sign_in_id = self._sign_ins.start(user)
        response.set_cookie(
            area.cookie, sign_in_id, SIGN_IN_LIFETIME_S, secure=self._https, httponly=True
        )

    def end(self, request: Request, area: Area) -> None:
        """End the sign-in of a browser in an area."""
        self._sign_ins.end(request.cookies.get(area.cookie, ""))
