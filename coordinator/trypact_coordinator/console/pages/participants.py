"""The participants with their actions and instances."""

import asyncio

from starlette.requests import Request
from starlette.responses import Response
from trypact.v1 import admin_pb2, registry_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.admin_api import or_error
from trypact_coordinator.console.model.participants import participant_rows
from trypact_coordinator.console.site import Site
from trypact_coordinator.message_fields import micros


async def participants(site: Site, request: Request) -> Response:
    """Show all participants, those with a problem first."""
    registry, traffic = await asyncio.gather(
        site.api.read(registry_pb2.ListParticipantsRequest()),
        or_error(site.api.read(admin_pb2.GetTrafficRequest())),
    )
    if isinstance(traffic, AdminApiError):
        # The registrations are available without the journal.
        traffic = admin_pb2.GetTrafficResponse()
    rows = participant_rows(registry, traffic)
    return site.renderer.page(
        request,
        "participants",
        now=micros(registry, "now"),
        participants=rows,
        report=site.submissions.report(request),
        is_unconfirmed="unconfirmed" in request.query_params,
    )
