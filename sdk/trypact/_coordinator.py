"""The module through which the SDK starts a coordinator in its own process.

The coordinator's package is imported at the first use, because it needs the extra `server`.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

lazy from trypact_coordinator.core.errors import CannotListen, CoordinatorError, JournalMoved
lazy from trypact_coordinator.embedded.coordinator import EmbeddedCoordinator, import_all
lazy from trypact_coordinator.embedded.journal_place import Place, place_beside_fence

from trypact._shared.optional_imports import requires_extra
from trypact.errors import EndpointTaken, InvalidRequest

__all__ = [
    "EmbeddedCoordinator",
    "Place",
    "embedded_coordinator",
    "import_coordinator",
    "place_beside_fence",
]


def import_coordinator(journal: str) -> None:
    """Import all that a coordinator needs. Its start reports a missing library or a wrong URL."""
    with suppress(ImportError):
        import_all(journal)


@asynccontextmanager
async def embedded_coordinator(
    journal: str, address: str, participants: Iterable[str]
) -> AsyncIterator[EmbeddedCoordinator]:
    """Run the coordinator of a web worker during the block.

    Raises EndpointTaken, InvalidRequest, or ModuleNotFoundError without the extra.
    """
    with requires_extra("an embedded coordinator", "server"):
        coordinator = EmbeddedCoordinator(journal, address, participants)
    async with AsyncExitStack() as stack:
        try:
            await stack.enter_async_context(coordinator.running())
        except CoordinatorError as error:
            message = f"the embedded coordinator cannot start: {error}"
            if isinstance(error, JournalMoved):
                message += " In an application, that option is TRYPACT_JOURNAL_MOVED=true."
            kind = EndpointTaken if isinstance(error, CannotListen) else InvalidRequest
            raise kind(message) from None
        yield coordinator
