"""`trypact cluster`: lists the coordinators of a journal."""

from typing import Any

import click
from trypact.v1 import admin_pb2

from trypact_coordinator.cli.connection import call_once, remote_options
from trypact_coordinator.cli.output import Column, Format, output_option, print_rows
from trypact_coordinator.text import one_line


@click.command()
@output_option
@remote_options
def cluster(output: Format, server: str, timeout: int) -> None:
    """List the coordinators of a journal, with the transactions that each of them drives.

    HEARTBEAT is the time since the last heartbeat. Other coordinators take over the transactions
    of a coordinator without heartbeats. CANNOT REACH names the coordinators and participants that
    do not receive its requests. STATE shows why a coordinator rejects requests.

    The problems that the console shows on its overview page are printed to stderr.
    """
    request = admin_pb2.ListCoordinatorsRequest(count_open=True)
    response = call_once(server, timeout, request, "the coordinators could not be listed")
    columns: list[Column] = [
        ("NAME", lambda row: row.name or "(failed)"),
        ("ADDRESS", lambda row: row.address or "-"),
        ("RELEASE", lambda row: row.release or "does not respond"),
        ("HEARTBEAT", lambda row: f"{row.heartbeat_age_ms / 1000:.1f}s" if row.name else "-"),
        ("SHARDS", lambda row: str(row.shards)),
        ("OPEN", lambda row: str(row.open_transactions) if _is_counted(row) else "?"),
        (
            "CANNOT REACH",
            lambda row: ", ".join([*row.unreachable, *row.unreachable_participants]) or "-",
        ),
        ("STATE", _state),
    ]
    print_rows(output, response.coordinators, columns, id_of=lambda row: str(row.name))
    for finding in response.findings:
        level = "problem" if finding.urgent else "warning"
        click.echo(one_line(f"{level}: {finding.summary}. {finding.advice}"), err=True)


def _is_counted(row: Any) -> bool:
    return bool(row.HasField("open_transactions"))


def _state(row: Any) -> str:
    if row.problem:
        return f"not ready: {row.problem}"
    return "ready" if row.release else "-"
