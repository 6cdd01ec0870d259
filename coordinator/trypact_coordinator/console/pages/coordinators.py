"""The coordinators, and the participants that each of them reaches."""

from starlette.requests import Request
from starlette.responses import Response
from trypact.v1 import admin_pb2

from trypact_coordinator.console.site import Site


async def coordinators(site: Site, request: Request) -> Response:
    """Show all coordinators in the order of their start."""
    cluster = await site.api.read(admin_pb2.ListCoordinatorsRequest(count_open=True))
    return site.renderer.page(request, "coordinators", cluster=cluster)
