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
    switch = await _find_switch(site, request)
    is_allowed = switch and switch.command == request.path_params["command"]
    return _form(site, request, switch if is_allowed else None)


async def run_pause(site: Site, request: Request) -> Response:
    """Run the command, and redirect to the participant."""
    form = await read_form(request)
    reason = form.get("reason", "").strip()
    switch, command = await _find_switch(site, request), request.path_params["command"]
    # The browser shows only the response to the second click of a double click.
    if switch and switch.has_effect_of(command):
        return _redirect(switch)
    # An outdated form to resume would remove a rate that another operator has set since.
    if switch is None or switch.command != command:
        return _form(site, request, None)
    if not site.form_token.accepts(request, form.get("token", "")):
        return _form(site, request, switch, reason, STALE_FORM, 403)
    if problem := reason_error(reason, shown_in="audit log"):
        return _form(site, request, switch, reason, problem, 400)
    try:
        response = await site.api.call(switch.request(site.user, reason))
    except AdminApiError as error:
        return _form(site, request, switch, reason, str(error), 409)
    return _redirect(switch, "?unconfirmed=1" if response.is_unconfirmed else "")


def _redirect(switch: Switch, query: str = "") -> Response:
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
    """Return the switch of the URL; None if it is not registered."""
    query = request.query_params
    wanted = (query.get("participant"), query.get("limit", ""))
    registry = await site.api.call(registry_pb2.ListParticipantsRequest())
    found = (switch for each in registry.participants for switch in switches(each))
    return next((x for x in found if (x.participant.name, x.name) == wanted), None)
