"""The first page: causes of stuck transactions, traffic, delayed transactions, participants."""

import asyncio

from starlette.requests import Request
from starlette.responses import Response

from trypact_coordinator.console.model.participants import participant_rows
from trypact_coordinator.console.site import Site
from trypact_coordinator.message_fields import micros

DELAYED = "stuck=false AND waiting=false AND older_than=10s"
_ROWS = 8
_CAUSES = 5
# With `?causes=more`.
_MORE_CAUSES = 100


async def overview(site: Site, request: Request) -> Response:
    """Show what needs an operator first, then the state of the system."""
    shows_more = request.query_params.get("causes") == "more"
    causes, activity, delayed, registry = await asyncio.gather(
        site.api.causes(_MORE_CAUSES if shows_more else _CAUSES),
        site.api.activity(),
        site.api.search([DELAYED], _ROWS),
        site.api.participants(),
    )
    return site.renderer.page(
        request,
        "overview",
        now=micros(causes, "now"),
        stuck=sum(each.transactions for each in causes.causes) + causes.omitted_transactions,
        causes=causes,
        more_address="/transactions?view=stuck" if shows_more else "/?causes=more",
        running=[job for job in site.bulk_jobs.of(request.state.session.name) if job.is_running],
        activity=activity,
        delayed=delayed,
        participants=participant_rows(registry, activity),
    )
