"""Typed actions, shared by a participant and its initiators.

    RESERVE = Action("inventory.reserve", request=Reserve, result=Held)

    @inventory.tcc(RESERVE)                       # the participant
    class Reserves: ...

    held = await tx.try_(RESERVE, Reserve("sku-1", 2))    # the initiator; `held` is a Held

Callers of a service only need to import the module that defines its actions.
"""

import re
from dataclasses import dataclass
from typing import Any, Generic, TypeVar, overload

RequestT = TypeVar("RequestT")
ResultT = TypeVar("ResultT")

_NAME = re.compile(r"[a-z][a-z0-9_]{0,63}\.[a-z][a-z0-9_]{0,63}")


@dataclass(frozen=True, slots=True, init=False)
class Action(Generic[RequestT, ResultT]):
    """An action of a participant, with the types of its request and result.

    Args:
        name: "participant.verb".
        request: the type of the payload, such as a dataclass, `dict` or `bytes`.
        result: the type of the result of Try or Deliver; optional.

    Raises:
        ValueError: the name is invalid.

    >>> reserve = Action("inventory.reserve", request=dict, result=dict)
    >>> async with client.transaction("order") as tx:
    ...     await tx.try_(reserve, {"pieces": 2})
    {'pieces': 2}
    """

    name: str
    request: type[RequestT]
    result: type[ResultT]

    @overload
    def __init__(
        self: "Action[RequestT, None]", name: str, *, request: type[RequestT], result: None = None
    ) -> None: ...
    @overload
    def __init__(self, name: str, *, request: type[RequestT], result: type[ResultT]) -> None: ...
    def __init__(self, name: str, *, request: Any, result: Any = None) -> None:
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise ValueError(
                f"an action's name must be two lower-case words, 'participant.verb', got {name!r}"
            )
        object.__setattr__(self, "name", name)
        object.__setattr__(self, "request", request)
        object.__setattr__(self, "result", type(None) if result is None else result)

    @property
    def participant(self) -> str:
        """The participant's name: the part of the action's name before the dot."""
        return self.name.partition(".")[0]

    @property
    def verb(self) -> str:
        """The part of the action's name after the dot."""
        return self.name.partition(".")[2]
