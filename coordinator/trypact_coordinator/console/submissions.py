"""Runs each sent form once, and keeps what its command did for the page that follows.

A browser shows only the response to the second click of a double click. Without this module, that
response would report that the command is no longer possible.
"""

import asyncio
import hashlib
import secrets
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, NamedTuple

from starlette.requests import Request
from starlette.responses import Response

# Above this number of forms, or of reports, the oldest is dropped.
_KEPT_MAX = 200


class Report(NamedTuple):
    """What a command did."""

    # The xid or the participant on whose page the report is shown.
    subject: str
    text: str
    # Whether the command takes effect only through calls to participants, which a pause delays.
    needs_calls: bool = False


class Submissions:
    """The latest forms of one console, in memory."""

    def __init__(self) -> None:
        self._responses: dict[bytes, asyncio.Task[Response]] = {}
        self._reports: dict[str, Report] = {}

    async def once(
        self,
        request: Request,
        form: Mapping[str, str],
        run: Callable[[], Coroutine[Any, Any, Response]],
    ) -> Response:
        """Process a form, or return the response that an equal form has got or will get.

        Each rendering of a form has another `nonce`, so only a form that is sent twice is equal.
        The caller must have checked the form's token, which ties it to a session.
        """
        key = hashlib.sha256(repr((str(request.url), form)).encode()).digest()
        task = self._responses.get(key)
        # A form that has failed runs again, because a reload of its error page sends it again.
        if task is None or (task.done() and (task.cancelled() or task.exception())):
            task = asyncio.create_task(run(), name="command")
            _keep(self._responses, key, task)
        return await asyncio.shield(task)

    def add_report(self, report: Report) -> str:
        """Keep a report, and return its id, which is random so that no link can forge it."""
        report_id = secrets.token_urlsafe(9)
        _keep(self._reports, report_id, report)
        return report_id

    def report(self, request: Request) -> Report | None:
        """Return the report that the address of a page names, or None."""
        return self._reports.get(request.query_params.get("done", ""))


def _keep[KeyT, ValueT](kept: dict[KeyT, ValueT], key: KeyT, value: ValueT) -> None:
    kept[key] = value
    if len(kept) > _KEPT_MAX:
        del kept[next(iter(kept))]
