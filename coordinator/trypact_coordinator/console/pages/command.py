"""The form that runs an operator command on a transaction."""

from collections.abc import Mapping
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact._command_line.durations import parse_ms
from trypact.v1 import admin_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.forms import STALE_FORM, read_form, reason_error
from trypact_coordinator.console.model.commands import (
    COMMANDS,
    CommandText,
    command_request,
    equivalent_command_line,
    find_command_text,
)
from trypact_coordinator.console.site import Site


async def show_command(site: Site, request: Request) -> Response:
    """Show the effect of a command, and a field for the reason."""
    return await _form(site, request, {}, error="")


async def run_command(site: Site, request: Request) -> Response:
    """Run a command, and redirect to the transaction."""
    form = await read_form(request)
    reason = form.get("reason", "").strip()
    if not site.form_token.accepts(request, form.get("token", "")):
        return await _form(site, request, form, STALE_FORM, 403)
    xid = request.query_params.get("xid", "")
    text, command = await _find_command(site, request)
    if text is None or command is None:
        return await _form(site, request, form, "")
    if problem := reason_error(reason):
        return await _form(site, request, form, problem, 400)
    if command.irreversible and form.get("effect") != command.effect:
        error = "The effect of this command has changed. Read it again before you continue."
        return await _form(site, request, form, error, 409)
    sent = command_request(xid, command, site.user, reason, journal_only="journal_only" in form)
    if command.kind == admin_pb2.COMMAND_KIND_EXTEND:
        try:
            sent.timeout_ms = parse_ms(form.get("timeout", ""))
        except ValueError, OverflowError:
            error = "Enter the new timeout as a duration of at most 30d, such as 45m or 3d."
            return await _form(site, request, form, error, 400)
    try:
        await site.api.call(sent)
    except AdminApiError as error:
        return await _form(site, request, form, str(error), 409)
    return RedirectResponse(f"/transaction?{urlencode({'xid': xid, 'done': text.name})}", 303)


async def _form(
    site: Site, request: Request, entered: Mapping[str, str], error: str, status: int = 200
) -> Response:
    """Render the form, or a message if the transaction's state does not allow the command."""
    xid = request.query_params.get("xid", "")
    text, command = await _find_command(site, request)
    if text is None or command is None:
        return site.renderer.page(request, "command_not_allowed", 409, xid=xid, error=error)
    return site.renderer.page(
        request,
        "command",
        status,
        xid=xid,
        text=text,
        command=command,
        entered=entered,
        error=error,
        command_line=equivalent_command_line(xid, command),
    )


async def _find_command(
    site: Site, request: Request
) -> tuple[CommandText | None, admin_pb2.AllowedCommand | None]:
    """Return the command of the URL, if the transaction's state allows it."""
    text = find_command_text(request.path_params["name"])
    branch_id = request.query_params.get("branch", "")
    xid = request.query_params.get("xid", "")
    response = await site.api.call(admin_pb2.ShowTransactionRequest(xid=xid))
    for command in response.transaction.summary.allowed_commands:
        if COMMANDS.get(command.kind) == text and command.branch_id == branch_id:
            return text, command
    return None, None
