"""The form that runs an operator command on a transaction."""

from collections.abc import Mapping
from typing import NamedTuple
from urllib.parse import urlencode

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact.v1 import admin_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.forms import (
    NOTHING_CHANGED,
    STALE_FORM,
    read_form,
    reason_error,
    rejection,
)
from trypact_coordinator.console.model.commands import (
    COMMANDS,
    CommandText,
    command_request,
    equivalent_command_line,
    find_command_text,
)
from trypact_coordinator.console.model.effects import (
    describe_effect,
    describe_obstacle,
    new_timeout_ms,
)
from trypact_coordinator.console.site import Site
from trypact_coordinator.console.submissions import Report
from trypact_coordinator.message_fields import micros

_CHANGED_EFFECT = (
    f"{NOTHING_CHANGED} The effect of this command has changed. Read it again before you continue."
)


class _Target(NamedTuple):
    """The command of a URL, and the current state of its transaction."""

    text: CommandText
    tx: admin_pb2.TransactionDetail
    # None if the transaction's state does not allow the command.
    command: admin_pb2.AllowedCommand | None


async def show_command(site: Site, request: Request) -> Response:
    """Show the effect of a command, and a field for the reason.

    The page's script adds the typed timeout to the address, to get the new expiry.
    """
    entered = {"timeout": request.query_params.get("timeout", "")}
    return _form(site, request, await _find_target(site, request), entered)


async def run_command(site: Site, request: Request) -> Response:
    """Run a command, and redirect to the transaction if it has changed."""
    form = await read_form(request)
    if not site.form_token.accepts(request, form.get("token", "")):
        return _form(site, request, await _find_target(site, request), form, STALE_FORM, 403)
    return await site.submissions.once(request, form, lambda: _run(site, request, form))


async def _run(site: Site, request: Request, form: Mapping[str, str]) -> Response:
    text, tx, command = target = await _find_target(site, request)
    xid, reason = tx.summary.xid, form.get("reason", "").strip()
    if command is None:
        return _form(site, request, target, form, NOTHING_CHANGED)
    if problem := reason_error(reason):
        return _form(site, request, target, form, problem, 400)
    if command.irreversible and form.get("effect") != command.effect:
        return _form(site, request, target, form, _CHANGED_EFFECT, 409)
    sent = command_request(xid, command, site.user, reason, journal_only="journal_only" in form)
    if command.kind == admin_pb2.COMMAND_KIND_EXTEND:
        try:
            sent.timeout_ms = new_timeout_ms(form.get("timeout", ""), tx, command.timeout_ms_max)
        except ValueError:
            return _form(site, request, target, form, NOTHING_CHANGED, 400)
    try:
        response = await site.api.call(sent)
    except AdminApiError as error:
        problem = NOTHING_CHANGED if error.status == "INVALID_ARGUMENT" else rejection(error)
        if not error.is_transient:
            # The form was valid, so the transaction has changed since it was read.
            target = await _find_target(site, request)
        return _form(site, request, target, form, problem, 409)
    if response.is_unchanged:
        return _form(site, request, await _find_target(site, request), form, NOTHING_CHANGED, 409)
    report = Report(xid, describe_effect(text, response.transaction), text.needs_calls)
    query = urlencode({"xid": xid, "done": site.submissions.add_report(report)})
    return RedirectResponse(f"/transaction?{query}", 303)


def _form(
    site: Site,
    request: Request,
    target: _Target,
    entered: Mapping[str, str],
    error: str = "",
    status: int = 200,
) -> Response:
    """Render the form, or the reason why the transaction's state does not allow the command."""
    text, tx, command = target
    if command is None:
        obstacle = describe_obstacle(text, tx, request.query_params.get("branch", ""))
        return site.renderer.page(
            request, "command_not_allowed", 409, text=text, tx=tx, obstacle=obstacle, error=error
        )
    new_expiry, timeout_problem = 0, ""
    if command.kind == admin_pb2.COMMAND_KIND_EXTEND and entered.get("timeout"):
        try:
            timeout_ms = new_timeout_ms(entered["timeout"], tx, command.timeout_ms_max)
            new_expiry = micros(tx.summary, "created_at") + 1_000 * timeout_ms
        except ValueError as problem:
            timeout_problem = str(problem)
    return site.renderer.page(
        request,
        "command",
        status,
        text=text,
        tx=tx,
        command=command,
        entered=entered,
        error=error,
        new_expiry=new_expiry,
        timeout_problem=timeout_problem,
        command_line=equivalent_command_line(tx.summary.xid, command),
    )


async def _find_target(site: Site, request: Request) -> _Target:
    text = find_command_text(request.path_params["name"])
    if text is None:
        raise AdminApiError("NOT_FOUND", "The console has no such command.")
    xid, branch_id = (request.query_params.get(name, "") for name in ("xid", "branch"))
    tx = (await site.api.call(admin_pb2.ShowTransactionRequest(xid=xid))).transaction
    for command in tx.summary.allowed_commands:
        if COMMANDS.get(command.kind) == text and command.branch_id == branch_id:
            return _Target(text, tx, command)
    return _Target(text, tx, None)
