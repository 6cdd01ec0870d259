"""`trypact conformance`: runs the conformance suite against a participant in another process."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any
from urllib.parse import urlsplit

import click
import msgspec
from trypact._shared.command_line.tables import print_line
from trypact._shared.protocol.signatures import SECRET_VARIABLE, key_of
from trypact._shared.security.urls import has_secret
from trypact._shared.testing.conformance import ActionUnderTest
from trypact._shared.testing.report import CaseResult, CaseStatus, Report
from trypact._shared.text_files import read_variable

from trypact_coordinator.cli.connection import duration_ms
from trypact_coordinator.cli.errors import USAGE, CommandError
from trypact_coordinator.cli.output import Column, Format, output_option, print_rows
from trypact_coordinator.core.transaction import Kind
from trypact_coordinator.journal.wall_clock import wall_clock_us
from trypact_coordinator.testing.conformance import run_cases
from trypact_coordinator.testing.conformance.case_run import IsLocalPivot, NotServed
from trypact_coordinator.testing.conformance.cases import CASES, WAIVERS
from trypact_coordinator.testing.conformance.local_pivots import LOCAL_PIVOT_CASES
from trypact_coordinator.testing.conformance.target import RemoteTarget, Target, Unreachable
lazy from trypact_coordinator.testing.conformance.http_target import HttpTarget
lazy from trypact_coordinator.testing.conformance.signature_cases import SIGNATURE_CASES

# Characters shown of the output of a failed command.
_OUTPUT_MAX = 300
_LOCAL_PIVOT = "local-pivot"


def _pair(text: str) -> tuple[str, str]:
    key, has_value, value = text.partition("=")
    if not (key and has_value):
        raise click.BadParameter(f"{text} is not KEY=VALUE")
    return key, value


@click.command()
@click.argument("address", metavar="HOST:PORT|URL")
@click.argument("action")
@click.option(
    "--kind",
    type=click.Choice([*(kind.name.lower() for kind in Kind), _LOCAL_PIVOT]),
    metavar="KIND",
    default="tcc",
    help="Kind of the tested action: tcc, saga, message, notice or local-pivot. [default tcc]",
)
@click.option(
    "--payload",
    default="",
    metavar="TEXT",
    help="A payload that the action accepts; %n becomes a different number for each branch, "
    "which counts from 1 for a local pivot.",
)
@click.option("--refused-payload", metavar="TEXT", help="A payload that the action refuses.")
@click.option("--pending-payload", metavar="TEXT", help="A payload whose Try returns PENDING.")
@click.option("--raw", is_flag=True, help="Send the payloads over gRPC even if they are not JSON.")
@click.option(
    "--decline",
    metavar="COMMAND",
    help="A command that completes the pending Try of branch b as refused; %x becomes its xid.",
)
@click.option(
    "--approve",
    metavar="COMMAND",
    help="A command that lets a pending Try succeed, as by paying; %x becomes its xid.",
)
@click.option(
    "--metadata",
    type=_pair,
    multiple=True,
    metavar="KEY=VALUE",
    help="Metadata of each call. Can be repeated.",
)
@click.option(
    "--shared-result",
    type=_pair,
    multiple=True,
    metavar="ID=JSON",
    help="The result of an earlier step, for each call. Can be repeated.",
)
@click.option(
    "--probe",
    metavar="COMMAND",
    help="A command that prints the business state in any format; needed to check atomicity "
    "and effects.",
)
@click.option(
    "--restart",
    metavar="COMMAND",
    help="A command that kills the participant, restarts it at the same address, and returns.",
)
@click.option(
    "--waive",
    type=click.Choice(list(WAIVERS)),
    multiple=True,
    metavar="CHECK",
    help="A check that may be omitted: probe, refused-payload, decline or restart without that "
    "option; try, confirm or cancel if that handler writes nothing; external-effects; "
    "late-effect; lost-updates; open-branches; decimal-places; batch-results. Can be repeated.",
)
@click.option(
    "--request-timeout",
    type=duration_ms,
    default="10s",
    metavar="DURATION",
    help="Timeout for a call to succeed or be refused, retries included. [default 10s]",
)
@output_option
def conformance(
    address: str,
    action: str,
    kind: str,
    payload: str,
    refused_payload: str | None,
    pending_payload: str | None,
    raw: bool,
    decline: str | None,
    approve: str | None,
    metadata: tuple[tuple[str, str], ...],
    shared_result: tuple[tuple[str, str], ...],
    probe: str | None,
    restart: str | None,
    waive: tuple[str, ...],
    request_timeout: int,
    output: Format,
) -> None:
    """Test a running participant with failing, duplicate, reordered, concurrent and late calls.

    The test sends Tries for up to about 400 branches and confirms up to 40, so use a test database.
    It can find overselling only if the stock is exhausted within 200 Tries. The calls to a URL are
    signed with the secret in TRYPACT_SIGNING_SECRET. The exit code is 1 if a case fails, or if a
    case is neither checked nor waived.
    """
    if _is_url(address):
        _check_url(address)
    if _is_url(address) or not raw:
        for text in (payload, refused_payload, pending_payload, *dict(shared_result).values()):
            _check_json(text or "", may_be_raw=not _is_url(address))
    is_local_pivot = kind == _LOCAL_PIVOT
    subject = ActionUnderTest(
        action,
        "saga" if is_local_pivot else kind,
        _numbered(payload),
        refused_payload=None if refused_payload is None else _numbered(refused_payload),
        pending_payload=None if pending_payload is None else _numbered(pending_payload),
        decline=None if decline is None else partial(_decline, decline),
        approve=None if approve is None else partial(_approve, approve),
        probe=None if probe is None else partial(_output_of, "--probe", probe),
        restart=None if restart is None else _restart_command(restart),
        request_timeout=request_timeout / 1_000,
        metadata=dict(metadata),
        shared_results={step: result.encode() for step, result in shared_result},
        waived=waive,
        # A local pivot consumes rows that the user has numbered in advance. Other actions start at
        # the current time, so that repeated runs use different numbers.
        numbers=itertools.count(1 if is_local_pivot else wall_clock_us() // 1_000_000),
        is_local_pivot=is_local_pivot,
    )
    report = asyncio.run(_run_cases(address, subject))
    _print(report, output)
    _require_passed(report, address)


def _require_passed(report: Report, address: str) -> None:
    if report.failed:
        raise CommandError(
            f"{report.action} at {address} is not conformant",
            f"{len(report.failed)} of {len(report.results)} cases fail: {', '.join(report.failed)}",
            "See the failed calls above; docs/explanation/protocol.md explains the faults.",
        )
    if report.unwaived:
        missing = [each.message for each in report.results if set(each.unchecked) - report.waived]
        raise CommandError(
            f"{report.action} at {address} was checked only in part",
            "; ".join(dict.fromkeys(missing)),
            f"Supply what is missing, or add --waive {' --waive '.join(report.unwaived)}",
        )


def _numbered(text: str) -> Callable[[int], bytes]:
    return lambda number: text.replace("%n", str(number)).encode()


def _is_url(address: str) -> bool:
    return address.startswith(("http://", "https://"))


def _check_url(url: str) -> None:
    """Raise a UsageError unless the URL can be called."""
    if has_secret(url):
        raise click.UsageError("the URL must not contain a password or a token; calls are signed")
    try:
        parts = urlsplit(url)
        is_complete = parts.port != 0 and parts.hostname
    except ValueError:
        is_complete = False
    if not is_complete:
        raise click.UsageError(f"{url} lacks a valid host or port")


def _check_json(text: str, *, may_be_raw: bool) -> None:
    """Raise a UsageError unless a payload or a result is empty or JSON."""
    try:
        msgspec.json.decode(_numbered(text)(1) or b"null")
    except msgspec.DecodeError as error:
        remedy = "check that your shell has kept its double quotes"
        if may_be_raw:
            remedy += ", or pass --raw for an action that takes bytes"
        raise click.UsageError(f"{text} is not valid JSON: {error}; {remedy}") from None


def _signing_key() -> bytes:
    try:
        key = key_of(read_variable(SECRET_VARIABLE))
    except ValueError as error:
        raise click.UsageError(f"{SECRET_VARIABLE} {error}") from None
    if not key:
        raise click.UsageError(f"set {SECRET_VARIABLE} to the participant's signing secret")
    return key


async def _run_cases(address: str, subject: ActionUnderTest) -> Report:
    target: Target
    cases = LOCAL_PIVOT_CASES if subject.is_local_pivot else CASES
    if _is_url(address):
        target, cases = HttpTarget(address, _signing_key()), (*cases, *SIGNATURE_CASES)
    else:
        target = RemoteTarget(address)
    try:
        return await run_cases(target, subject, cases)
    except Unreachable as error:
        what = f"the participant at {address} is unreachable"
        raise CommandError(what, str(error), "Pass the address that it registers.") from error
    except NotServed as error:
        what = f"{address} does not serve {subject.action} ({subject.kind})"
        fix = "Pass the address of a participant, and an action and a --kind that it serves."
        if subject.kind != "saga":
            fix += f" A local pivot needs --kind {_LOCAL_PIVOT}."
        raise CommandError(what, str(error), fix, USAGE) from error
    except IsLocalPivot as error:
        raise CommandError(
            f"{subject.action} is a local pivot",
            "it refuses each Try that could be cancelled",
            f"Pass --kind {_LOCAL_PIVOT}; "
            "see docs/how-to/test-your-participant.md#test-a-local-pivot",
            USAGE,
        ) from error
    finally:
        await target.close()


def _print(report: Report, output: Format) -> None:
    columns: list[Column] = [
        ("STATUS", lambda row: row.status),
        ("CASE", lambda row: row.name),
        ("DESCRIPTION", lambda row: row.description),
    ]
    wide: list[Column] = [("MESSAGE", lambda row: row.message)]
    print_rows(output, report.results, columns, wide, id_of=lambda row: str(row.name), view=_view)
    if output not in (Format.TABLE, Format.WIDE):
        return
    for result in report.results:
        if result.status is CaseStatus.FAILED:
            click.echo(f"\n{result.name}: {result.description}")
            for line in (*result.trace, f"=> {result.message}"):
                click.echo(f"    {line}")
    for paragraph in (*report.omissions, report.summary):
        click.echo()
        for line in paragraph.splitlines():
            print_line(line)


def _view(result: CaseResult) -> dict[str, Any]:
    return {
        "case": result.name,
        "kind": result.kind,
        "description": result.description,
        "status": str(result.status),
        "message": result.message,
        "unchecked": list(result.unchecked),
        "trace": list(result.trace),
    }


# ---------------------------------------------------------------- the user's commands


async def _output_of(option: str, command: str) -> str:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_shell(
        command, stdout=pipe, stderr=asyncio.subprocess.STDOUT
    )
    output, _ = await process.communicate()
    text = output.decode("utf-8", "replace").strip()
    _require_success(process.returncode, option, command, text)
    return text


async def _decline(command: str, xid: str, database: str) -> None:
    await _output_of("--decline", command.replace("%x", xid))


async def _approve(command: str, xid: str) -> None:
    await _output_of("--approve", command.replace("%x", xid))


def _restart_command(command: str) -> Callable[[], Awaitable[None]]:
    async def run() -> None:
        # No pipe: the restarted participant would inherit it and keep it open.
        null = asyncio.subprocess.DEVNULL
        process = await asyncio.create_subprocess_shell(command, stdout=null, stderr=null)
        code = await process.wait()
        _require_success(code, "--restart", command, f"it exited with code {code}")

    return run


def _require_success(code: int | None, option: str, command: str, output: str) -> None:
    if code != 0:
        raise CommandError(
            f"the {option} command failed: {command}",
            output[-_OUTPUT_MAX:] or "it printed nothing",
            "Run the command by itself and correct it.",
        )
