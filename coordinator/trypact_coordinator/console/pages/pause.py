"""The form that pauses or resumes the calls to a participant."""

from collections.abc import Mapping
from urllib.parse import quote

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact.v1 import registry_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.forms import (
    NOTHING_CHANGED,
    STALE_FORM,
    read_form,
    reason_error,
    rejection,
)
from trypact_coordinator.console.model.rate_limits import Switch, switches
from trypact_coordinator.console.site import Site
from trypact_coordinator.console.submissions import Report


async def show_pause(site: Site, request: Request) -> Response:
    """Show the effect of the command, and a field for the reason."""
    return _form(site, request, await _find_switch(site, request), {})


async def run_pause(site: Site, request: Request) -> Response:
    """Run the command, and redirect to the participant if it has changed."""
    form = await read_form(request)
    if not site.form_token.accepts(request, form.get("token", "")):
        return _form(site, request, await _find_switch(site, request), form, STALE_FORM, 403)
    return await site.submissions.once(request, form, lambda: _run(site, request, form))


async def _run(site: Site, request: Request, form: Mapping[str, str]) -> Response:
    switch, reason = await _find_switch(site, request), form.get("reason", "").strip()
    # An outdated form to resume would remove a rate that another operator has set since.
    if switch is None or switch.command != request.path_params["command"]:
        return _form(site, request, switch, form, NOTHING_CHANGED)
    if problem := reason_error(reason, shown_in="audit log"):
        return _form(site, request, switch, form, problem, 400)
    try:
        response = await site.api.call(switch.request(site.user, reason))
    except AdminApiError as error:
        return _form(site, request, switch, form, rejection(error), 409)
    if response.is_unchanged:
        return _form(site, request, await _find_switch(site, request), form, NOTHING_CHANGED, 409)
    name = switch.participant.name
    query = f"done={site.submissions.add_report(Report(name, switch.done))}"
    if response.is_unconfirmed:
        query += "&unconfirmed=1"
    return RedirectResponse(f"/participants?{query}#{quote(name)}", 303)


def _form(
    site: Site,
    request: Request,
    switch: Switch | None,
    entered: Mapping[str, str],
    error: str = "",
    status: int = 200,
) -> Response:
    is_allowed = switch is not None and switch.command == request.path_params["command"]
    return site.renderer.page(
        request,
        "pause",
        status if is_allowed else 409,
        switch=switch,
        is_allowed=is_allowed,
        reason=entered.get("reason", ""),
        error=error,
    )


async def _find_switch(site: Site, request: Request) -> Switch | None:
    """Return the switch of the URL; None if it is not registered."""
    query = request.query_params
    wanted = (query.get("participant"), query.get("limit", ""))
    registry = await site.api.call(registry_pb2.ListParticipantsRequest())
    found = (switch for each in registry.participants for switch in switches(each))
    return next((x for x in found if (x.participant.name, x.name) == wanted), None)
