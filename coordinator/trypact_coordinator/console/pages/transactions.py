"""The list of transactions with its search."""

import asyncio
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact._shared.protocol.limits import REMAINING_COUNT_MAX
from trypact.v1 import admin_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.model.search import (
    Reading,
    Search,
    outcome_of_one_key,
    parse_search,
)
from trypact_coordinator.console.site import Site
from trypact_coordinator.message_fields import micros

PAGE_SIZE = 25
# Key -> (title, filter).
VIEWS = {
    "all": ("All", ""),
    "stuck": ("Stuck", "stuck=true"),
    "open": ("Open", "open=true"),
    "waiting": ("Waiting", "waiting=true"),
    "scheduled": ("Scheduled", "scheduled=true"),
    "paused": ("Paused", "paused=true AND open=true"),
    "cancelled": ("Cancelled", "state=CANCELLED"),
    "hour": ("Last hour", "newer_than=1h"),
}
_COUNTED_VIEWS = ("stuck", "open", "waiting", "scheduled", "paused")
# The coordinator has the totals of these views without a search.
_VIEWS_OF_ACTIVITY = ("stuck", "open", "scheduled")
_Found = admin_pb2.ListTransactionsResponse


async def transactions(site: Site, request: Request) -> Response:
    """List transactions. A search for one order redirects to its outcome, or to its history."""
    api, parameters = site.api, request.query_params
    text, page_token = parameters.get("q", "").strip(), parameters.get("page", "")
    view = parameters.get("view", "all")
    if view not in VIEWS:
        view = "all"
    search = parse_search(text)
    (reading, newest), exact = await asyncio.gather(_choose(api, search), _with_xid(api, text))
    if exact and reading.is_inexact:
        newest = _Found()
    is_new_search = "view" not in parameters and not api.is_live_update
    if is_new_search and (address := _address_of_order(search, reading, newest, exact)):
        return RedirectResponse(address, 303)
    # The matches can be too many to count for each update.
    found, error = await _find(
        api, [VIEWS[view][1], reading.filter], PAGE_SIZE, page_token, not api.is_live_update
    )
    return site.renderer.page(
        request,
        "transactions",
        text=text,
        search=search,
        reading=reading,
        exact=exact,
        labels=search.labels_among(each.labels for each in found.transactions),
        view=view,
        views=VIEWS,
        counts=await _count_views(api, reading),
        found=found,
        filter=" AND ".join(filter(None, [VIEWS[view][1], reading.filter])),
        now=micros(found, "now"),
        error=error,
    )


async def _choose(api: AdminApi, search: Search) -> tuple[Reading, _Found]:
    """Return the first reading with a match, and its first page in any view."""
    readings = search.readings()
    for reading in readings if search.words or search.labels else ():
        found, _ = await _find(api, [reading.filter], PAGE_SIZE)
        if found.transactions:
            if reading.is_scattered and all(map(search.is_within_one_name, found.transactions)):
                return reading._replace(is_scattered=False), found
            return reading, found
    return readings[0], _Found()


async def _with_xid(api: AdminApi, text: str) -> admin_pb2.TransactionSummary | None:
    """Return the transaction whose xid is the text, which may also look like a filter."""
    if not (text and text.isascii() and " " not in text):
        return None
    try:
        shown = await api.read(admin_pb2.ShowTransactionRequest(xid=text))
    except AdminApiError as error:
        if error.status == "UNAUTHENTICATED":
            raise
        # The search that follows will meet the same outage and report it.
        return None
    return outcome_of_one_key(shown.attempts[::-1] or [shown.transaction.summary])


def _address_of_order(
    search: Search, reading: Reading, found: _Found, exact: admin_pb2.TransactionSummary | None
) -> str:
    """Return the page of the only order that a search has found; "" if there is none."""
    matches = list(found.transactions)
    if matches and (reading.is_inexact or not reading.is_by_words):
        return ""
    if outcome := outcome_of_one_key([exact, *matches] if exact else matches):
        # The page says so if the search has found the order by a label.
        query = {"xid": outcome.xid} | (
            {"q": search.words} if search.matched_labels(outcome) else {}
        )
        return "" if found.next_page_token else f"/transaction?{urlencode(query)}"
    labels = search.labels_among(each.labels for each in matches)
    if len(labels) == 1 and not exact:
        ((key, value),) = labels
        if all(each.labels.get(key) == value for each in matches):
            return f"/history?{urlencode({'label': key, 'value': value})}"
    return ""


async def _count_views(api: AdminApi, reading: Reading) -> dict[str, str]:
    """Count the matches of a search in the views that need attention; omit the empty ones."""
    totals = {}
    if not reading.filter:
        activity = await api.activity()
        totals = {view: getattr(activity, f"{view}_transactions") for view in _VIEWS_OF_ACTIVITY}
    counts = {view: f"{total:,}" for view, total in totals.items() if total}
    # One after another, because the coordinator limits concurrent searches.
    for view in (each for each in _COUNTED_VIEWS if each not in totals):
        # The coordinator's count of waiting transactions includes failing ones; only a page is
        # exact.
        size = PAGE_SIZE if view == "waiting" else 1
        found, _ = await _find(api, [VIEWS[view][1], reading.filter], size, is_counted=True)
        if found.transactions or found.remaining:
            counts[view] = _count_text(found, is_rest_exact=view != "waiting")
    return counts


def _count_text(found: _Found, *, is_rest_exact: bool) -> str:
    """Return the number of matches as text, or a bound if the exact number is unknown."""
    listed = len(found.transactions)
    total = listed + found.remaining
    if found.remaining >= REMAINING_COUNT_MAX:
        return f"{total if is_rest_exact else listed:,}+"
    return f"{total:,}" if is_rest_exact or not found.remaining else f"up to {total:,}"


async def _find(
    api: AdminApi,
    filters: list[str],
    page_size: int,
    page_token: str = "",
    is_counted: bool = False,
) -> tuple[_Found, str]:
    """Return a page, or an empty one with the reason why the filters are invalid."""
    try:
        return await api.search(filters, page_size, page_token, count_remaining=is_counted), ""
    except AdminApiError as error:
        if error.status != "INVALID_ARGUMENT":
            raise
        return _Found(), str(error)
