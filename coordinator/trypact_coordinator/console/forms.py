"""Reads forms, and the addresses to which they return."""

import re
from urllib.parse import parse_qsl

from starlette.exceptions import HTTPException
from starlette.requests import Request
from trypact._shared.protocol.limits import REASON_BYTES_MAX

from trypact_coordinator.admin_client import AdminApiError

NOTHING_CHANGED = "Nothing was changed."
STALE_FORM = (
    "Nothing was changed, because the form is from before the latest sign-in or restart of the "
    "console. Check it, and send it again."
)
_FORM_BYTES_MAX = 64 * 1024
# Browsers read "//" and "/\" as the start of a host name, and ignore tabs and line breaks.
_OWN_ADDRESS = re.compile(r"/(?![/\\])[^\x00-\x1f]*")


async def read_form(request: Request) -> dict[str, str]:
    """Return the fields of a form. Raises HTTPException (413) if it is too large."""
    body = b""
    async for part in request.stream():
        body += part
        if len(body) > _FORM_BYTES_MAX:
            raise HTTPException(413, f"The form is larger than {_FORM_BYTES_MAX} bytes.")
    return dict(parse_qsl(body.decode(errors="replace")))


def reason_error(reason: str, shown_in: str = "timeline") -> str:
    """Return why the coordinator would reject the reason of a command; "" if it is valid."""
    size = len(reason.encode())
    if size > REASON_BYTES_MAX:
        return f"Shorten the reason from {size} to {REASON_BYTES_MAX} bytes."
    return "" if reason else f"Enter a reason. The {shown_in} shows it."


def rejection(error: AdminApiError) -> str:
    """Return the message for a failed command. Raises `error` again if access was denied."""
    if error.status in ("PERMISSION_DENIED", "UNAUTHENTICATED"):
        raise error
    return f"The command may have been applied. {error}" if error.is_transient else str(error)


def own_address(address: str) -> str:
    """Return an address if it is a page of the console, otherwise that of the first page."""
    return address if _OWN_ADDRESS.fullmatch(address) else "/"
