"""The operator's command that changes the rate of a participant's calls."""

from trypact_coordinator.audit import AuditEntry
from trypact_coordinator.core.errors import UnknownParticipant
from trypact_coordinator.runtime.access.audit_log import AuditLog
from trypact_coordinator.runtime.api.registration import Registration
from trypact_coordinator.runtime.dispatch.rate_limits import RateLimits
from trypact_coordinator.runtime.participants.registry import Registry
from trypact_coordinator.runtime.participants.registry_exchange import RegistryExchange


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
    ) -> bool:
        """Set a rate, and return whether all other coordinators have applied it in time.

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
            if not (is_known or self._limits.is_set(participant, name)):
                raise UnknownParticipant(f"no participant {participant!r:.100} is registered")
            await self._limits.save(participant, name, per_second, audit)
        return await self._registration.wait_for_other_coordinators()
