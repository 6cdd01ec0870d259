"""The seam between the SDK and the coordinator: the only module of the SDK that imports it.

The SDK runs a coordinator in its own process for two purposes:

* A web application starts one with `embedded_coordinator`, and sends its requests to the resulting
  `EmbeddedCoordinator`. `place_beside_fence` returns the `Place` of its journal.
* The test kit connects its clients and participants to a `SimulatedCoordinator`, whose `History`
  has the trace and checks atomicity. `run_conformance` calls a participant as a coordinator would.

These names exist only for the SDK. Their arguments and results are built-in types, the messages of
`trypact.v1` and the types of `trypact._shared`, so the coordinator's core, ports and runtime can
change without the SDK. If the SDK needs more, add a method to one of these classes.

Each name is imported at its first use, because it needs the extra `server` or `testing`.
"""

from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

lazy from trypact_coordinator.core.errors import CannotListen, CoordinatorError, JournalMoved
lazy from trypact_coordinator.embedded.coordinator import EmbeddedCoordinator, import_all
lazy from trypact_coordinator.embedded.journal_place import Place, place_beside_fence
lazy from trypact_coordinator.testing.conformance import run_conformance
lazy from trypact_coordinator.testing.history import History
lazy from trypact_coordinator.testing.simulated_coordinator import SimulatedCoordinator

from trypact._shared.optional_imports import requires_extra
from trypact.errors import EndpointTaken, InvalidRequest

__all__ = [
    "EmbeddedCoordinator",
    "History",
    "Place",
    "SimulatedCoordinator",
    "embedded_coordinator",
    "import_coordinator",
    "place_beside_fence",
    "run_conformance",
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
