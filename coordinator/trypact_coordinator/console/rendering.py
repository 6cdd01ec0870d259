"""Renders the templates."""

import hashlib
import re
import secrets
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import jinja2
import msgspec
from markupsafe import Markup
from starlette.requests import Request
from starlette.responses import HTMLResponse, Response
from trypact._shared.protocol.limits import REASON_BYTES_MAX

from trypact_coordinator.console.guard import FormToken
from trypact_coordinator.console.model import times
from trypact_coordinator.console.model.commands import COMMANDS
from trypact_coordinator.console.model.search import HOW_WORDS_MATCH, RETENTION, label_search
from trypact_coordinator.message_fields import (
    answer_name,
    fence_name,
    kind_name,
    mark_name,
    micros,
    remaining_text,
)
from trypact_coordinator.text import as_example, plural, quoted

FOLDER = Path(__file__).parent
THEMES = ("light", "dark")
# A command can have an id with a backtick, within the quotation marks of a shell.
_CODE = re.compile(r"`((?: '[^']*'|[^`])+)`")


def _with_code(text: str) -> Markup:
    """Escape an advice, and mark its parts in backticks as code. It must not quote users' text."""
    parts = enumerate(_CODE.split(text))
    return Markup().join(Markup("<code>%s</code>") % part if n % 2 else part for n, part in parts)


def _payload_text(data: bytes) -> str:
    """Return a payload as text. JSON gets spaces, so that its lines break between the fields."""
    with suppress(msgspec.DecodeError, RecursionError):
        data = msgspec.json.format(data, indent=0)
    return data.decode(errors="backslashreplace")


def _breakable(name: str) -> Markup:
    """Escape a name, and let a narrow column break it after its dots instead of within a word."""
    return Markup(".<wbr>").join(name.split("."))


@cache
def _compiled_templates(user: str, root: str) -> jinja2.Environment:
    """Compile all templates, once for all consoles of this process with these values."""
    templates = jinja2.Environment(
        loader=jinja2.FileSystemLoader(FOLDER / "templates"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        auto_reload=False,
    )
    templates.globals.update(user=user, us=micros, count=plural, command_texts=COMMANDS)
    templates.filters.update(
        duration=times.duration,
        quantile=times.quantile,
        date=times.date,
        time_of_day=times.time_of_day,
        date_and_time=times.date_and_time,
        with_code=_with_code,
        breakable=_breakable,
        payload_text=_payload_text,
        as_example=as_example,
        quoted=quoted,
        kind=kind_name,
        fence=fence_name,
        answer=answer_name,
        mark=lambda number: mark_name(number).lower().replace("_", "-"),
    )
    templates.globals.update(ago=times.ago, root=root, remaining_text=remaining_text)
    templates.globals.update(label_search=label_search, reason_bytes_max=REASON_BYTES_MAX)
    templates.globals.update(nonce=secrets.token_urlsafe)
    templates.globals.update(how_words_match=HOW_WORDS_MATCH, retention=RETENTION)
    for name in templates.list_templates():
        # The first request would take 85 ms longer otherwise.
        templates.get_template(name)
    return templates


class Renderer:
    """Renders pages.

    Args:
        form_token: returns the token that forms contain.
        user: the name for the timeline.
        root: the path that templates write before each address; see `SubPath`.
    """

    def __init__(self, form_token: FormToken, user: str, root: str) -> None:
        self._form_token = form_token
        self._templates = _compiled_templates(user, root)

    def page(self, request: Request, name: str, status: int = 200, **content: Any) -> Response:
        """Render a page. Returns 304 if the browser has the same content already."""
        theme = request.cookies.get("theme", "")
        html = self._templates.get_template(f"{name}.html").render(
            path=request.url.path,
            address=request.url.path + (f"?{request.url.query}" if request.url.query else ""),
            theme=theme if theme in THEMES else "",
            session=request.state.session,
            form_token=self._form_token.of(request),
            **content,
        )
        etag = f'"{hashlib.blake2b(html.encode(), digest_size=8).hexdigest()}"'
        headers = {"etag": etag, "cache-control": "no-store"}
        if status == 200 and request.headers.get("if-none-match") == etag:
            return Response(status_code=304, headers=headers)
        return HTMLResponse(html, status, headers)
