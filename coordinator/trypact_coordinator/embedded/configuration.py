"""The settings of an embedded coordinator."""

import os
from dataclasses import replace

from trypact_coordinator.core.errors import BadSetting
from trypact_coordinator.journal.url import database_of
from trypact_coordinator.logs import Logger
from trypact_coordinator.runtime.settings import Application
from trypact_coordinator.server.listen_address import bracketed, is_loopback, split_address
from trypact_coordinator.settings import FIELDS, Settings, key_of, load_settings

# The application's participants have stopped before the coordinator, so queued calls would only
# delay each reload. The journal has their transactions.
_DEFAULTS = {"shutdown_grace_ms": "300ms"}
# The workers of an application cannot share these settings. They are ignored instead of rejected,
# so that one environment can serve the application and `trypact serve` during a move.
_ONLY_FOR_SERVERS = ("listen", "http_listen", "console_listen", "advertise", "owner", "workers")

log = Logger(__name__)


def embedded_settings(journal: str, application: Application) -> Settings:
    """Read the variables and the file of `trypact serve`. Raises CoordinatorError."""
    # This rejects a journal in memory, with which each worker would have a journal of its own.
    database_of(journal)
    address = application.address
    host, port = split_address(address)
    if not (port and is_loopback(address, host)):
        raise BadSetting(
            "coordinator",
            f"must be a loopback address with a port, such as 127.0.0.1:7000, got {address}; to "
            "use the coordinator of another machine, remove the argument `journal`",
        )
    settings = load_settings({"journal": journal}, os.environ, defaults=_DEFAULTS)
    if settings.participants:
        raise BadSetting("participants", "with a URL need a server; run `trypact serve`")
    unused = {name: FIELDS[name].default for name in _ONLY_FOR_SERVERS}
    if ignored := [key_of(name) for name in unused if getattr(settings, name) != unused[name]]:
        log.warning("an embedded coordinator ignores some settings", settings=", ".join(ignored))
    return replace(
        replace(settings, **unused),  # type: ignore[arg-type]
        listen=f"{bracketed(host)}:0",
        shared_listen=address,
        checks_listeners=True,
        application=application,
    )
