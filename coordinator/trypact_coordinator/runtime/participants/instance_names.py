"""Gives a process a name of its own if another live process has its instance name.

Otherwise each registration would hide the other process, and the end of either one would
deregister both. A restarted process keeps its name, and replaces its predecessor at once.
"""

from msgspec.structs import replace
from trypact._shared.protocol import limits

from trypact_coordinator.core.transaction import Failure
from trypact_coordinator.logs import Logger
from trypact_coordinator.ports import Endpoint, Instance, Transport

# Short, because a restarted process waits for it if its old address is silent. A holder that is
# too busy to respond loses the name, and receives another one with its next heartbeat.
_PING_TIMEOUT_MS = 500
_SUFFIX_CHARACTERS = 6

log = Logger(__name__)


async def with_free_name(
    instance: Instance, holder: Instance | None, transport: Transport | None
) -> tuple[Instance, str]:
    """Return the instance to register, and a warning if its name was changed.

    Args:
        instance: as requested.
        holder: the live registration of another process with this name.
        transport: checks whether that process still runs. With None, an earlier process loses the
            name, and receives another one with its next heartbeat.
    """
    if holder is None or not await _is_running(holder, instance, transport):
        return instance, ""
    name = with_suffix(instance, instance.process_id).instance
    if instance.is_http and holder.endpoint == instance.endpoint:
        # The workers of a web server share its port, and so the name that is derived from it.
        return replace(instance, instance=name), ""
    warning = (
        f"the live process at {holder.endpoint} has the instance name {instance.instance!r} too, "
        f"so the process at {instance.endpoint} is registered as {name!r}. Give each process its "
        "own `instance` name"
    )
    log.warning("an instance name is used twice", participant=instance.participant, why=warning)
    return replace(instance, instance=name), warning


def with_suffix(instance: Instance, text: str) -> Instance:
    """Return an instance whose name ends with the last characters of a text."""
    suffix = f"-{text[-_SUFFIX_CHARACTERS:]}"
    name = instance.instance[: limits.INSTANCE_BYTES_MAX - len(suffix)] + suffix
    return replace(instance, instance=name)


async def _is_running(holder: Instance, instance: Instance, transport: Transport | None) -> bool:
    if holder.process_id > instance.process_id:
        # It has started later, so it is not a predecessor.
        return True
    if transport is None or holder.endpoint == instance.endpoint:
        return False
    endpoint = Endpoint(holder.endpoint, pinned=holder.certificate, server_name=holder.server_name)
    failed = await transport.ping(endpoint, _PING_TIMEOUT_MS)
    # The health service is optional.
    return failed is None or failed.failure is Failure.NO_HANDLER
