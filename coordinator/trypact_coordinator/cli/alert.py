"""`trypact alert`: tests the webhook of a coordinator, and dismisses a retired relay."""

import click
from trypact._shared.command_line.command_group import CommandGroup
from trypact._shared.protocol.admin_socket import local_socket
from trypact.v1 import admin_pb2

from trypact_coordinator.cli.connection import call_once, remote_options
from trypact_coordinator.cli.errors import CommandError
from trypact_coordinator.cli.tx.actions import user_name
from trypact_coordinator.text import one_line

# Longer than the coordinator waits for the receiver.
_TIMEOUT_MS_MIN = 15_000


@click.group(cls=CommandGroup)
def alert() -> None:
    """Send a test alert, or forget a relay that was retired."""


@alert.command("test")
@remote_options
def send_test(server: str, timeout: int) -> None:
    """Send a notification from the coordinator to its --alert-url, and print the response.

    The exit code is 1 if the status is not 2xx. The command needs the scope admin, or
    the Unix socket on the coordinator's host.
    """
    request = admin_pb2.SendTestAlertRequest(actor=user_name())
    error_message = "the test alert was not sent"
    sent = call_once(local_socket(server), max(timeout, _TIMEOUT_MS_MIN), request, error_message)
    if not sent.accepted:
        raise CommandError(
            "the test alert was not accepted",
            one_line(sent.response),
            "Check the coordinator's --alert-url and --alert-secret-file, and the receiver's log.",
        )
    click.echo(f"The receiver responded to the test alert: {one_line(sent.response)}")


@alert.command("forget-relay")
@click.argument("outbox")
@remote_options
def forget_relay(outbox: str, server: str, timeout: int) -> None:
    """Stop reporting that the relay of a retired or renamed outbox is silent.

    The console and `trypact cluster` show the name OUTBOX. A relay that still runs appears again
    with its next report.
    """
    request = admin_pb2.ForgetRelayRequest(outbox=outbox)
    call_once(server, timeout, request, f"the relay of {outbox} was not forgotten")
    click.echo(f"{outbox}: the relay was forgotten")
