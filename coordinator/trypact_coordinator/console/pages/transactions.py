"""The list of transactions with its search."""

from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact._protocol.limits import REMAINING_COUNT_MAX
from trypact.v1 import admin_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.admin_api import AdminApi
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
    found, filter_, error = await _find(site.api, VIEWS[view][1], search, PAGE_SIZE, page_token)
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
        counts=await _count_views(site.api, search),
        count_max=REMAINING_COUNT_MAX,
        found=found,
        filter=" AND ".join(filter(None, [VIEWS[view][1], filter_])),
        now=micros(found, "now"),
        error=error,
    )


async def _count_views(api: AdminApi, search: Search) -> dict[str, int]:
    """Count the matches of a search in the views Stuck, Open and Scheduled."""
    if api.is_live_update:
        # It replaces only the rows.
        return {}
    if not search.terms:
        activity = await api.activity()
        return {
            "stuck": activity.stuck_transactions,
            "open": activity.open_transactions,
            "scheduled": activity.scheduled_transactions,
        }
    counts = {}
    # One after another, because the coordinator limits concurrent searches.
    for view in ("stuck", "open", "scheduled"):
        found, _, _ = await _find(api, VIEWS[view][1], search, 1)
        counts[view] = len(found.transactions) + found.remaining
    return counts


async def _find(
    api: AdminApi, view_filter: str, search: Search, page_size: int, page_token: str = ""
) -> tuple[admin_pb2.ListTransactionsResponse, str, str]:
    """Return the first result with transactions or the last one, its filter, and the error."""
    found, filter_ = admin_pb2.ListTransactionsResponse(), ""
    try:
        for filter_ in search.alternatives():
            found = await api.search(
                [view_filter, filter_],
                page_size,
                page_token,
                # The matches can be too many to count for each update.
                count_remaining=not api.is_live_update,
            )
            if found.transactions:
                break
    except AdminApiError as error:
        if error.status != "INVALID_ARGUMENT":
            raise
        return found, filter_, str(error)
    return found, filter_, ""
