"""Sessions of browsers that signed in with a token of the coordinator.

A browser gets a random session id instead of the token, because it sends its cookies to all ports
of a host. The coordinator checks the scopes: each call to it contains the token.
"""

import re
import secrets
import time
from dataclasses import dataclass, replace
from math import inf
from urllib.parse import urlsplit

from starlette.requests import Request
from starlette.responses import Response
from trypact.v1 import access_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.admin_api import AdminApi, or_error
from trypact_coordinator.console.guard import SESSION_COOKIE, is_from_proxy

LIFETIME_S = 12 * 3_600
# A session without requests ends earlier. An open page sends requests for live updates.
IDLE_S = 3_600
# Other characters are not possible in metadata.
_TOKEN = re.compile(r"[!-~]+")
# The oldest sessions end above this number.
_SESSIONS_MAX = 200
# The oldest session of a token ends above this number, so that one token cannot end the sessions of
# all others.
SESSIONS_OF_TOKEN_MAX = 20


@dataclass(frozen=True)
class Session:
    """The session of a browser.

    Without a sign-in, it has the console's own connection.
    """

    api: AdminApi
    # The name of the token; "" without a sign-in.
    name: str = ""
    scopes: tuple[str, ...] = ("admin",)
    ends_at: float = inf
    idle_ends_at: float = inf

    def allows(self, scope: str) -> bool:
        """Return whether the session has a scope. Every token needs "viewer" to sign in."""
        return scope == "viewer" or not self.scopes or not {scope, "admin"}.isdisjoint(self.scopes)

    async def require(self, scope: str) -> None:
        """Raise AdminApiError if the coordinator would deny the calls of a page.

        A denied call has a row in the audit log, which a link from another site must not cause.

        Args:
            scope: "admin", "operator" or "viewer".
        """
        if not self.name:
            await self.api.check_without_token()
        elif not self.allows(scope):
            why = f"the token of {self.name!r} lacks the scope {scope}"
            raise AdminApiError("PERMISSION_DENIED", why)


class Sessions:
    """The sessions of one console, in memory.

    Args:
        api: the connection for browsers that have not signed in.
        public_url: the URL of a reverse proxy in front of the console, if there is one.
    """

    def __init__(self, api: AdminApi, public_url: str) -> None:
        self._public_url = public_url
        self._not_signed_in = Session(api)
        self._sessions: dict[str, Session] = {}

    def find(self, request: Request) -> Session:
        """Return the session of a browser."""
        session_id = request.cookies.get(SESSION_COOKIE, "")
        session, now = self._sessions.get(session_id), time.monotonic()
        if session is None or now >= min(session.ends_at, session.idle_ends_at):
            return self._not_signed_in
        self._sessions[session_id] = replace(session, idle_ends_at=now + IDLE_S)
        return session

    async def refreshed(self, request: Request, api: AdminApi) -> Session:
        """Return the session of a browser with the scopes that its token has now.

        It keeps its scopes during an outage, so that a bulk command can be stopped. Raises
        AdminApiError if the token was revoked.
        """
        session: Session = request.state.session
        if not session.name:
            return session
        current = await or_error(api.read(access_pb2.SignInRequest(is_refresh=True)))
        if isinstance(current, AdminApiError):
            return session
        session = replace(session, scopes=tuple(current.scopes))
        session_id = request.cookies[SESSION_COOKIE]
        if stored := self._sessions.get(session_id):
            self._sessions[session_id] = replace(stored, scopes=session.scopes)
        return session

    async def start(self, token: str, request: Request, response: Response) -> None:
        """Start a session, and add its cookie to a response.

        Raises AdminApiError if the coordinator does not accept the token for reading.
        """
        if not _TOKEN.fullmatch(token):
            raise AdminApiError("UNAUTHENTICATED", "This is not a token of the coordinator.")
        api = self._not_signed_in.api.with_token(token)
        signed_in = await api.call(access_pb2.SignInRequest())
        # The browser's previous session could not be ended later.
        self._sessions.pop(request.cookies.get(SESSION_COOKIE, ""), None)
        session_id = secrets.token_urlsafe(24)
        name, now = signed_in.name or "Signed in", time.monotonic()
        self._sessions[session_id] = Session(
            api, name, tuple(signed_in.scopes), now + LIFETIME_S, now + IDLE_S
        )
        of_token = [each for each, session in self._sessions.items() if session.name == name]
        if len(of_token) > SESSIONS_OF_TOKEN_MAX:
            del self._sessions[of_token[0]]
        if len(self._sessions) > _SESSIONS_MAX:
            del self._sessions[next(iter(self._sessions))]
        url = urlsplit(self._public_url)
        uses_tls = url.scheme == "https" and (
            request.headers.get("host") == url.netloc
            or is_from_proxy(request.headers, self._public_url)
        )
        response.set_cookie(
            SESSION_COOKIE, session_id, secure=uses_tls, httponly=True, samesite="lax"
        )

    def end(self, request: Request, response: Response) -> None:
        """End the session of a browser, and delete its cookie."""
        self._sessions.pop(request.cookies.get(SESSION_COOKIE, ""), None)
        response.delete_cookie(SESSION_COOKIE, httponly=True, samesite="lax")
