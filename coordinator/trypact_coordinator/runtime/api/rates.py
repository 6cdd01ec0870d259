"""The operator's command that changes the rate of a participant's calls."""

from typing import NamedTuple

from msgspec.structs import replace

from trypact_coordinator.audit import NO_EFFECT, AuditEntry
from trypact_coordinator.core.errors import UnknownParticipant
from trypact_coordinator.runtime.access.audit_log import AuditLog
from trypact_coordinator.runtime.api.registration import Registration
from trypact_coordinator.runtime.dispatch.rate_limits import RateLimits
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.participants.registry_exchange import RegistryExchange


class RateChange(NamedTuple):
    """The result of setting a rate."""

    is_unchanged: bool
    # All other coordinators have applied the rate in time.
    is_confirmed: bool


class Rates:
    """Changes rates at all coordinators.

    Args:
        limits: stores and applies the rates.
        registry: has the participants.
        exchange: loads the changes of the other coordinators.
        registration: waits for the other coordinators.
        audit: records each change.
    """

    def __init__(
        self,
        limits: RateLimits,
        registry: Registry,
        exchange: RegistryExchange,
        registration: Registration,
        audit: AuditLog,
    ) -> None:
        self._limits = limits
        self._registry = registry
        self._exchange = exchange
        self._registration = registration
        self._audit = audit

    async def set(
        self, participant: str, name: str, per_second: float | None, audit: AuditEntry | None = None
    ) -> RateChange:
        """Set a rate, and wait until the other coordinators have applied it.

        Args:
            participant: whose calls are limited.
            name: one of its declared limits, or "" for all its calls.
            per_second: 0 pauses the calls, and None removes the rate that was set before.
            audit: written with the change.

        Raises InvalidArgument, UnknownParticipant or JournalError.
        """
        async with self._audit.command(audit):
            await self._exchange.refresh()
            # A rate outlasts the removal of its participant, so that no deploy can end a pause.
            is_known = participant in self._registry.participants()
            previous = self._limits.override(participant, name)
            if not is_known and previous is None:
                raise UnknownParticipant(f"no participant {participant!r:.100} is registered")
            if audit and previous == per_second:
                audit = replace(audit, result=NO_EFFECT)
            # Even an equal rate is stored, because another coordinator may just have changed it.
            await self._limits.save(participant, name, per_second, audit)
        is_confirmed = await self._registration.wait_for_other_coordinators()
        return RateChange(previous == per_second, is_confirmed)
