"""The preview and the progress of a command for many transactions."""

import asyncio

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response
from trypact._shared.protocol.limits import BULK_RATE_DEFAULT, BULK_RATE_MAX
from trypact.v1 import admin_pb2

from trypact_coordinator.admin_client import AdminApiError
from trypact_coordinator.console.admin_api import AdminApi
from trypact_coordinator.console.bulk import ErrorFilter, Plan, Run, filter_for
from trypact_coordinator.console.bulk_jobs import Job
from trypact_coordinator.console.forms import STALE_FORM, read_form, reason_error
from trypact_coordinator.console.model.commands import COMMANDS, find_bulk_command
from trypact_coordinator.console.site import Site

_PAGE_SIZE = 250
_SELECTING_PARAMETERS = ("command", "filter", "xid")


async def preview_bulk(site: Site, request: Request) -> Response:
    """Show the effects of a command on the selected rows, or else on all that match a filter."""
    parameters = request.query_params
    kind = find_bulk_command(parameters.get("command", ""))
    if kind is None:
        raise AdminApiError("NOT_FOUND", "The console has no such command.")
    error_filter = ErrorFilter(parameters.get("error", "").strip(), "exact" in parameters)
    plan, filter_ = Plan(kind, error_filter), ""
    search = parameters.get("filter", "")
    if xids := parameters.getlist("xid"):
        for xid in dict.fromkeys(xids):
            shown = await site.api.call(admin_pb2.ShowTransactionRequest(xid=xid, filter=search))
            plan.add([shown.transaction.summary])
    else:
        filter_ = filter_for(kind, search) or "stuck=true"
        await _add_matching(site.api, plan, filter_)
    selection = [each for each in parameters.multi_items() if each[0] in _SELECTING_PARAMETERS]
    job = site.bulk_jobs.add(request.state.session.name, filter_, selection, Run(plan))
    return _page(site, request, job)


async def _add_matching(api: AdminApi, plan: Plan, filter_: str) -> None:
    token = ""
    while plan.capacity:
        size, is_last = min(plan.capacity, _PAGE_SIZE), plan.capacity <= _PAGE_SIZE
        page = await api.search(
            [filter_], size, token, command_kind=plan.kind, count_remaining=is_last
        )
        plan.add(page.transactions)
        plan.remaining, plan.unknown_participant = page.remaining, page.unknown_participant
        if not (token := page.next_page_token):
            return


async def show_bulk(site: Site, request: Request) -> Response:
    """Show the progress of a command, or its preview if it was not started."""
    return _page(site, request, _find_job(site, request))


async def control_bulk(site: Site, request: Request) -> Response:
    """Start the command of a preview, or stop a running one."""
    form = await read_form(request)
    job = _find_job(site, request)
    reason, rate = form.get("reason", "").strip(), form.get("rate", "")
    if not site.form_token.accepts(request, form.get("token", "")):
        return _page(site, request, job, reason, STALE_FORM, 403)
    if "stop" in form:
        job.run.stop()
    elif job.task is None:
        if error := reason_error(reason):
            return _page(site, request, job, reason, error, 400)
        if not (rate.isdecimal() and len(rate) < 10 and 1 <= int(rate) <= BULK_RATE_MAX):
            error = f"Enter a rate from 1 to {BULK_RATE_MAX}."
            return _page(site, request, job, reason, error, 400)
        running = job.run.execute(
            site.api.call, site.user, reason, int(rate), journal_only="journal_only" in form
        )
        job.task = asyncio.create_task(running, name="bulk command")
    return RedirectResponse(f"/bulk/job?id={job.id}", 303)


def _find_job(site: Site, request: Request) -> Job:
    job = site.bulk_jobs.find(request.state.session.name, request.query_params.get("id", ""))
    if job is None:
        raise AdminApiError(
            "NOT_FOUND",
            "This console does not have the bulk command, for example because it was restarted. "
            "The audit log shows which transactions were changed. Open a new preview for the rest.",
        )
    return job


def _page(
    site: Site, request: Request, job: Job, reason: str = "", error: str = "", status: int = 200
) -> Response:
    return site.renderer.page(
        request,
        "bulk_progress" if job.task else "bulk_preview",
        status,
        job=job,
        plan=job.run.plan,
        text=COMMANDS[job.run.plan.kind],
        reason=reason,
        error=error,
        rate=BULK_RATE_DEFAULT,
        rate_max=BULK_RATE_MAX,
    )
