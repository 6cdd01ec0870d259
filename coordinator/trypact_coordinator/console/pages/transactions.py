"""The list of transactions with its search."""

import asyncio
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact.v1 import admin_pb2

from trypact_coordinator.console.admin_api import AdminApi, AdminApiError
from trypact_coordinator.console.model.search import Search, parse_search
from trypact_coordinator.console.site import Site
from trypact_coordinator.message_fields import micros

PAGE_SIZE = 25
# Key -> (title, filter).
VIEWS = {
    "all": ("All", ""),
    "stuck": ("Stuck", "stuck=true"),
    "open": ("Open", "open=true"),
    "scheduled": ("Scheduled", "scheduled=true"),
    "paused": ("Paused", "paused=true AND open=true"),
    "cancelled": ("Cancelled", "state=CANCELLED"),
    "hour": ("Last hour", "newer_than=1h"),
}


async def transactions(site: Site, request: Request) -> Response:
    """List transactions. A search by value redirects to a single result, or to its history."""
    parameters = request.query_params
    text, page_token = parameters.get("q", "").strip(), parameters.get("page", "")
    view = parameters.get("view", "all")
    if view not in VIEWS:
        view = "all"
    search = parse_search(text)
    activity, (found, filter_, error) = await asyncio.gather(
        site.api.activity(), _find(site.api, VIEWS[view][1], search, page_token)
    )
    if search.words and not search.filters and view == "all" and len(found.transactions) == 1:
        address = urlencode({"xid": found.transactions[0].xid})
        return RedirectResponse(f"/transaction?{address}", 303)
    labels = search.labels_among(each.labels for each in found.transactions)
    if search.words and not search.filters and "view" not in parameters and len(labels) == 1:
        ((key, value),) = labels
        if all(each.labels.get(key) == value for each in found.transactions):
            return RedirectResponse(f"/history?{urlencode({'label': key, 'value': value})}", 303)
    return site.renderer.page(
        request,
        "transactions",
        text=text,
        search=search,
        labels=labels,
        view=view,
        views=VIEWS,
        counts={"stuck": activity.stuck_transactions, "open": activity.open_transactions},
        found=found,
        filter=" AND ".join(filter(None, [VIEWS[view][1], filter_])),
        now=micros(found, "now"),
        error=error,
    )


async def _find(
    api: AdminApi, view_filter: str, search: Search, page_token: str
) -> tuple[admin_pb2.ListTransactionsResponse, str, str]:
    """Return the first result with transactions or the last one, its filter, and the error."""
    found, filter_ = admin_pb2.ListTransactionsResponse(), ""
    try:
        for filter_ in search.alternatives():
            found = await api.search([view_filter, filter_], PAGE_SIZE, page_token)
            if found.transactions:
                break
    except AdminApiError as error:
        if error.status != "INVALID_ARGUMENT":
            raise
        return found, filter_, str(error)
    return found, filter_, ""
