"""The audit log with its filters, also as CSV."""

import asyncio
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from trypact.v1 import access_pb2

from trypact_coordinator.console.model.audit import (
    COMMAND_NAMES,
    TITLES,
    audit_command,
    target_address,
)
from trypact_coordinator.console.site import Site
from trypact_coordinator.message_fields import as_json, audit_row_name, micros
from trypact_coordinator.text import csv_text

_PAGE_SIZE = 50
_CSV_PAGE_SIZE = 1_000
_FILTERS = ("actor", "command", "xid", "day", "exact")


async def audit(site: Site, request: Request) -> Response:
    """Show the rows that match the filters, newest first."""
    filters = _filters(request)
    search = _search(filters, _PAGE_SIZE, request.query_params.get("page", ""))
    search.count_remaining = True
    found, verified = await asyncio.gather(site.api.call(search), site.api.verify_audit())
    return site.renderer.page(
        request,
        "audit",
        filters=filters,
        query=urlencode({name: value for name, value in filters.items() if value}),
        rows=found.rows,
        next_page_token=found.next_page_token,
        remaining=found.remaining,
        now=micros(found, "now"),
        verified=verified,
        titles=TITLES,
        command_names=COMMAND_NAMES,
        row_name=audit_row_name,
        target_address=target_address,
    )


async def download_audit(site: Site, request: Request) -> Response:
    """Return all rows that match the filters as a file."""
    search = _search(_filters(request), _CSV_PAGE_SIZE, "")
    first = await site.api.call(search)

    async def pages() -> AsyncIterator[str]:
        # An error ends the connection, so that the browser reports an incomplete download.
        found = first
        yield csv_text(map(as_json, found.rows))
        while found.next_page_token:
            search.page_token = found.next_page_token
            found = await site.api.call(search)
            yield csv_text(map(as_json, found.rows)).partition("\n")[2]

    headers = {
        "content-disposition": 'attachment; filename="audit.csv"',
        "cache-control": "no-store",
    }
    return StreamingResponse(pages(), media_type="text/csv; charset=utf-8", headers=headers)


def _filters(request: Request) -> dict[str, str]:
    return {name: request.query_params.get(name, "").strip() for name in _FILTERS}


def _search(
    filters: dict[str, str], page_size: int, page_token: str
) -> access_pb2.ListAuditRequest:
    search = access_pb2.ListAuditRequest(
        actor=filters["actor"],
        command=audit_command(filters["command"]),
        target=filters["xid"],
        is_partial=not filters["exact"],
        page_size=page_size,
        page_token=page_token,
    )
    try:
        day = datetime.strptime(filters["day"], "%Y-%m-%d").replace(tzinfo=UTC)
        search.since.FromDatetime(day)
        search.until.FromDatetime(day + timedelta(days=1))
    except ValueError, OverflowError:
        # The field is empty, or was not filled by a browser.
        filters["day"] = ""
    return search
