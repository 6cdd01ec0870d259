"""Registers a process of a web application as an instance of a participant."""

import asyncio
import contextlib
import threading
from typing import Self
from urllib.parse import urlsplit

from trypact._client.routes import split_endpoint
from trypact._participant.handlers.actions import Actions
from trypact._participant.http.call_key import RegisteredKey
from trypact._participant.registration import Registration, registration_request
from trypact.errors import InvalidRequest

# Web servers run their start-up hooks shortly before they listen. The registration waits so long
# for the port, because the coordinator calls the URL at once.
LISTEN_WAIT_S = 5.0
_LISTEN_POLL_S = 0.05
_PORTS = {"https": 443, "http": 80}


class HttpInstance:
    """The registration of this process, which `Participant.http_instance` returns.

    Use `async with` in the lifespan of an ASGI application. Elsewhere, use `with`, or `start` and
    `stop`, which run the heartbeats on a thread.
    """

    def __init__(self, actions: Actions, key: RegisteredKey, url: str, coordinator: str) -> None:
        split_endpoint(coordinator, "coordinator")
        self._address = _address_of(url)
        self._actions = actions
        self._key = key
        self._url = url
        self._coordinator = coordinator
        self._registration: Registration | None = None
        self._thread: tuple[asyncio.AbstractEventLoop, threading.Thread] | None = None

    @property
    def is_registered(self) -> bool:
        """Whether the coordinator has accepted the process, for example for a readiness probe."""
        return self._registration is not None and self._registration.registered.is_set()

    async def __aenter__(self) -> Self:
        if self._registration is not None:
            raise InvalidRequest("this instance has already started; allowed: one start at a time")
        actions = self._actions
        name = urlsplit(self._url).netloc
        # The request is built here, because its process id must be drawn after a fork.
        request = registration_request(
            actions.participant,
            name,
            self._url,
            actions.kinds,
            actions.topics,
            actions.call_timeouts,
        )
        self._registration = Registration(
            self._coordinator, request, clock=self._key.clock, on_call_key=self._key.set
        )
        self._key.is_expected = True
        try:
            self._registration.start(after=self._wait_for_port)
        except InvalidRequest:
            self._registration = None
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        # The key stays valid, because calls that were sent before the end may still arrive.
        registration = self._registration
        self._registration = None
        if registration is not None:
            await registration.stop()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Register in the background, and send heartbeats until `stop`. Call it after a fork."""
        if self._thread is not None:
            raise InvalidRequest("this instance has already started; allowed: one start at a time")
        loop = asyncio.new_event_loop()
        thread = threading.Thread(target=loop.run_forever, name="trypact-heartbeats", daemon=True)
        thread.start()
        self._thread = loop, thread
        try:
            asyncio.run_coroutine_threadsafe(self.__aenter__(), loop).result()
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Deregister, so that the other instances get the calls. Does nothing before `start`."""
        if self._thread is None:
            return
        loop, thread = self._thread
        self._thread = None
        asyncio.run_coroutine_threadsafe(self.__aexit__(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()

    async def _wait_for_port(self) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(LISTEN_WAIT_S):
                while not await _accepts_connections(*self._address):  # noqa: ASYNC110
                    await asyncio.sleep(_LISTEN_POLL_S)


async def _accepts_connections(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.open_connection(host, port)
    except OSError:
        return False
    writer.close()
    return True


def _address_of(url: str) -> tuple[str, int]:
    """Return the host and the port of a URL. Raises InvalidRequest without quoting a password."""
    with contextlib.suppress(ValueError, KeyError):
        parts = urlsplit(url)
        port = parts.port or _PORTS[parts.scheme]
        is_plain = parts.scheme in _PORTS and "@" not in parts.netloc and not parts.query
        if is_plain and parts.hostname not in (None, "0.0.0.0", "::"):  # noqa: S104
            return str(parts.hostname), port
    raise InvalidRequest(
        "url: has an unsupported form; allowed: https://HOST[:PORT]/trypact or http://..., with "
        "a host at which the coordinator reaches this process, and without a user or a query"
    )
