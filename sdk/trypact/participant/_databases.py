"""Finds the fence of a request, and compares its id with the id that the coordinator expects.

The reasons are in docs/decisions/0042 and 0043.
"""

import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from inspect import isawaitable
from typing import Any

from trypact.call import Call, FenceRequest, Ok, Refused
from trypact.enums import Operation
from trypact.errors import FenceUnavailable, ParticipantError, Refuse
from trypact.participant._signatures import is_async
from trypact.protocol.text import DATABASE_NAMES, is_database_name

# A fence's id is read again after this time, because its database may have been exchanged.
ID_AGE_MAX_S = 1.0
_SPARE_THREADS = 512


class DatabaseChosen(Exception):
    """A call names no database, and the coordinator must repeat it with this one."""

    def __init__(self, name: str) -> None:
        super().__init__(f"the call belongs in the database {name}")
        self.name = name


class OtherFence(Exception):
    """A request names another fence than the participant's."""

    def __init__(self, fence_id: str) -> None:
        super().__init__(f"the fence has the id {fence_id}")
        self.fence_id = fence_id


class Databases:
    """The fences of a participant. For the arguments and their errors, see `Participant`.

    Attributes:
        fences: by the name of their database. A single fence has the name "".
        first: stands for the class and the SQL dialect of all fences.
    """

    def __init__(self, fence: Any, choose: Callable[[Call[Any]], Any] | None) -> None:
        self.are_named = isinstance(fence, Mapping)
        if not (callable(choose) if self.are_named else choose is None):
            raise TypeError(
                f"database: is {choose!r}; allowed: a function from a call to a name if `fence` "
                "is a mapping from names to fences, and otherwise None"
            )
        self.fences: Mapping[str, Any] = fence if self.are_named else {"": fence}
        if not self.fences:
            raise ValueError("fence: is empty; allowed: at least one, and more can be added later")
        self.first = next(iter(self.fences.values()))
        self.is_mysql = getattr(self.first, "dialect", "") in ("mysql", "mariadb")
        for name, each in self.fences.items():
            if problem := self._problem(name, each):
                raise TypeError(problem)
        if choose and is_async(choose) and not is_async(self.first.run):
            raise TypeError("database: is async, but the fences are not; allowed: a plain function")
        self._choose: Any = choose
        # The last id that was read from each fence, and when, so that most calls need no query.
        self._ids: dict[str, tuple[Any, str, float]] = {}

    def _problem(self, name: object, fence: Any) -> str:
        if isinstance(fence, type) or not callable(getattr(fence, "run", None)):
            return (
                f"fence: is a {type(fence).__name__}; allowed: a fence, for example "
                "trypact.fence.SqlAlchemyFence(engine)"
            )
        if self.are_named and not (isinstance(name, str) and is_database_name(name)):
            return f"fence: has the key {name!r}; allowed: a string of {DATABASE_NAMES}"
        if len({(type(each), getattr(each, "dialect", "")) for each in (fence, self.first)}) > 1:
            return f"fence: {name!r} differs from the first; allowed: one class and SQL dialect"
        return ""

    def threads(self, usual: int) -> int:
        """Return the size of a pool of threads, with spare ones for databases that hang."""
        return usual + _SPARE_THREADS * self.are_named

    def fence(self, name: str) -> Any:
        """Return the fence of a database. Raises FenceUnavailable and ParticipantError."""
        if (fence := self.fences.get(name)) is None:
            raise FenceUnavailable(f"this instance has no database named {name!r}")
        if fence is not self.first and (problem := self._problem(name, fence)):
            raise ParticipantError(problem)
        return fence

    # ------------------------------------------------------------ calls that name no database

    def choose(self, call: Call[Any]) -> DatabaseChosen:
        """Return the database of a call. Raises Refuse, and the errors of the user's function."""
        name = None
        with suppress(KeyError):
            name = self._choose(call)
        return self._chosen(name)

    async def choose_async(self, call: Call[Any]) -> DatabaseChosen:
        """Do the same as `choose` with a function that may be async."""
        name = None
        with suppress(KeyError):
            result = self._choose(call)
            name = await result if isawaitable(result) else result
        return self._chosen(name)

    def _chosen(self, name: object) -> DatabaseChosen:
        if not isinstance(name, str) or name not in self.fences:
            why = (
                "the call selects no database" if name is None else f"no database is named {name!r}"
            )
            raise Refuse("UNKNOWN_DATABASE", why)
        self.fence(name)
        return DatabaseChosen(name)

    # ------------------------------------------------------------ ids

    def must_identify(self, name: str, fence: Any, expected: str, age_max_s: float) -> bool:
        """Whether a request may run only after `require_id`. A fence may lack `identity`."""
        *known, read_at = self._ids.get(name, (None, "", 0.0))
        is_known = known == [fence, expected] and time.monotonic() - read_at < age_max_s
        return bool(expected) and not is_known and hasattr(fence, "identity")

    def require_id(self, name: str, fence: Any, found: str, expected: str) -> None:
        """Remember the result of a fence's `identity`. Raises OtherFence if it is unexpected."""
        self._ids[name] = fence, found, time.monotonic()
        if found != expected:
            raise OtherFence(found)


def without_database(call: FenceRequest, refusal: Refuse) -> Ok | Refused:
    """Return the answer to a call that belongs in no database.

    No fence stores the refusal, so it is a technical one, which counts only for this attempt.
    """
    is_empty_cancel = call.operation is Operation.CANCEL and not call.tried
    return Ok() if is_empty_cancel else Refused(refusal.reason, failed=True)
