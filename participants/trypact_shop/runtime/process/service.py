"""The description of a participant, from which `serve` runs it."""

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import trypact
from sqlalchemy import Engine
from trypact.fence import Fence

from trypact_shop.runtime.persistence.storage import Storage

# Instances of generated servicer classes, which have no common base class.
Servicers = Sequence[object]
# Opens the resources of a participant's own services, given its database and the coordinator's
# address; yields their servicers.
Services = Callable[[Any, str], AbstractAsyncContextManager[Servicers]]


@dataclass(frozen=True)
class Service:
    """The configuration of a participant process."""

    name: str
    storage: Storage
    participant: Callable[[Fence], trypact.Participant]
    services: Services


def plain(*servicers: Callable[[Engine], object]) -> Services:
    """Return services that need the database only."""
    return lambda engine, coordinator: nullcontext([each(engine) for each in servicers])
