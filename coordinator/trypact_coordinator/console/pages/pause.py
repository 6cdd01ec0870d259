"""The form that pauses or resumes the calls to a participant."""

from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact.v1 import registry_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.forms import STALE_FORM, read_form, reason_error
from trypact_coordinator.console.model.rate_limits import Switch, switches
from trypact_coordinator.console.site import Site


async def show_pause(site: Site, request: Request) -> Response:
    """Show the effect of the command, and a field for the reason."""
    return _form(site, request, await _find_switch(site, request))


async def run_pause(site: Site, request: Request) -> Response:
    """Run the command, and redirect to the participant."""
    form = await read_form(request)
    reason = form.get("reason", "").strip()
    switch = await _find_switch(site, request)
    if switch is None:
        return _form(site, request, None)
    if not site.form_token.accepts(request, form.get("token", "")):
        return _form(site, request, switch, reason, STALE_FORM, 403)
    if problem := reason_error(reason, shown_in="audit log"):
        return _form(site, request, switch, reason, problem, 400)
    try:
        response = await site.api.call(switch.request(site.user, reason))
    except AdminApiError as error:
        return _form(site, request, switch, reason, str(error), 409)
    query = "?unconfirmed=1" if response.is_unconfirmed else ""
    return RedirectResponse(f"/participants{query}#{quote(switch.participant.name)}", 303)


def _form(
    site: Site,
    request: Request,
    switch: Switch | None,
    reason: str = "",
    error: str = "",
    status: int = 200,
) -> Response:
    status = status if switch else 409
    return site.renderer.page(request, "pause", status, switch=switch, reason=reason, error=error)


async def _find_switch(site: Site, request: Request) -> Switch | None:
    """Return the switch of the URL, if its state allows the command.

    An outdated form to resume would otherwise remove a rate that another operator has set since.
    """
    query = request.query_params
    wanted = (query.get("participant"), query.get("limit", ""), request.path_params["command"])
    registry = await site.api.call(registry_pb2.ListParticipantsRequest())
    found = (switch for each in registry.participants for switch in switches(each))
    return next((x for x in found if (x.participant.name, x.name, x.command) == wanted), None)
