"""Finds the handlers of an action: the methods of a class, or a function for one operation."""

import difflib
import inspect
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar, Union, overload

from trypact._enums import Kind, Operation
from trypact._participant.handlers.marks import is_statement

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.ext.asyncio import AsyncConnection, AsyncSession
    from sqlalchemy.orm import Session

    from trypact._participant.sql.counter import Counter

logger = logging.getLogger("trypact.participant")

# The method names of handler classes.
METHODS: Mapping[Kind, Mapping[Operation, str]] = {
    Kind.TCC: {
        Operation.TRY: "try_",
        Operation.CONFIRM: "confirm",
        Operation.CANCEL: "cancel",
    },
    Kind.SAGA: {Operation.TRY: "try_", Operation.CANCEL: "cancel"},
}


HandleT = TypeVar("HandleT")
HandleT_contra = TypeVar("HandleT_contra", contravariant=True)
HandleT_co = TypeVar("HandleT_co", covariant=True)
SessionT = TypeVar("SessionT", bound="Session | AsyncSession")
CallT = TypeVar("CallT")
ResultT = TypeVar("ResultT")


class SagaHandlers(Protocol[HandleT_contra]):
    """The two operations of a saga action."""

    def try_(self, call: Any, connection: HandleT_contra, /) -> object:
        """Do the work, and return the branch's result."""
        ...

    def cancel(self, call: Any, connection: HandleT_contra, /) -> object:
        """Compensate the work. Called only after a Try that took effect."""
        ...


class TccHandlers(SagaHandlers[HandleT_contra], Protocol[HandleT_contra]):
    """The three operations of a tcc action, whose Try reserves and whose Cancel releases."""

    def confirm(self, call: Any, connection: HandleT_contra, /) -> object:
        """Use the reservation."""
        ...


class TryHandler(Protocol[HandleT_contra]):
    """The only operation of a saga action without a compensation."""

    def try_(self, call: Any, connection: HandleT_contra, /) -> object:
        """Do the work, and return the branch's result."""
        ...


# The values of `handler=`: a class or its instance, a function, or a counter.
TccTarget: TypeAlias = Union[TccHandlers[HandleT], type[TccHandlers[HandleT]], "Counter"]
SagaTarget: TypeAlias = Union[SagaHandlers[HandleT], type[SagaHandlers[HandleT]], "Counter"]
FunctionTarget: TypeAlias = Union[Callable[[Any, HandleT], object], "Counter"]
TryTarget: TypeAlias = TryHandler[HandleT] | type[TryHandler[HandleT]] | FunctionTarget[HandleT]


# With these decorators, a type checker accepts handlers that take the fence's connection, and with
# SQLAlchemy also those that take a session.


class FunctionDecorator(Protocol[HandleT]):
    """Registers a function, and returns it."""

    @overload
    def __call__(
        self, handler: Callable[[CallT, HandleT], ResultT], /
    ) -> Callable[[CallT, HandleT], ResultT]: ...
    @overload
    def __call__(
        self: "FunctionDecorator[Connection] | FunctionDecorator[AsyncConnection]",
        handler: Callable[[CallT, SessionT], ResultT],
        /,
    ) -> Callable[[CallT, SessionT], ResultT]: ...


class SagaDecorator(Protocol[HandleT_co]):
    """Registers the class of a saga action or its instance, and returns it."""

    @overload
    def __call__(
        self, cls: SagaHandlers[HandleT_co] | type[SagaHandlers[HandleT_co]], /
    ) -> Any: ...
    @overload
    def __call__(
        self: "SagaDecorator[Connection | AsyncConnection]",
        cls: SagaHandlers[SessionT] | type[SagaHandlers[SessionT]],
        /,
    ) -> Any: ...


class TccDecorator(Protocol[HandleT_co]):
    """Registers the class of a tcc action or its instance, and returns it."""

    @overload
    def __call__(self, cls: TccHandlers[HandleT_co] | type[TccHandlers[HandleT_co]], /) -> Any: ...
    @overload
    def __call__(
        self: "TccDecorator[Connection | AsyncConnection]",
        cls: TccHandlers[SessionT] | type[TccHandlers[SessionT]],
        /,
    ) -> Any: ...


def find_handlers(
    action: str, kind: Kind, target: object, *, compensation: bool
) -> Mapping[Operation, Any]:
    """Return the handler of each operation of a decorated object. A class is instantiated once.

    Raises TypeError if an operation has no handler, or if a method would never be called.
    """
    if kind not in METHODS:
        return {Operation.DELIVER: target}
    if not compensation and getattr(target, "cancel", None) is not None:
        raise TypeError(
            f"{action} has a cancel that would never be called; remove either cancel or "
            "compensation=False"
        )
    names = METHODS[kind] if compensation else {Operation.TRY: "try_"}
    remedy = f"use a class with {', '.join(names.values())}"
    without_cancel = ", or pass compensation=False" if kind is Kind.SAGA else ""
    if inspect.isroutine(target) or is_statement(target):
        if not compensation:
            return {Operation.TRY: target}
        raise TypeError(
            f"{action} has a single handler, but a {kind} action has several operations; "
            f"{remedy}{without_cancel}"
        )
    instance = _instantiate(action, target) if isinstance(target, type) else target
    missing = [name for name in names.values() if getattr(instance, name, None) is None]
    if missing:
        raise TypeError(
            f"{action}: {type(instance).__name__} has no {', '.join(missing)}; "
            f"{remedy}{without_cancel if missing == ['cancel'] else ''}"
        )
    _warn_of_misspelt_overrides(action, type(instance), names.values())
    return {operation: getattr(instance, name) for operation, name in names.items()}


def _instantiate(action: str, handlers: type) -> object:
    try:
        inspect.signature(handlers).bind()
    except TypeError:
        raise TypeError(
            f"{action}: {handlers.__name__} takes {inspect.signature(handlers)}; use a class "
            f"without arguments, or pass an instance, as in handler={handlers.__name__}(...)"
        ) from None
    return handlers()


def _warn_of_misspelt_overrides(action: str, cls: type, handlers: Iterable[str]) -> None:
    """Warn of each public method whose name resembles that of an inherited handler."""
    inherited = [name for name in handlers if name not in vars(cls)]
    for name in vars(cls):
        for near in difflib.get_close_matches(name, inherited, 1, 0.8):
            if not name.startswith("_") and abs(len(name) - len(near)) <= 1:
                message = "%s: %s has a %s, but its handler is the inherited %s"
                logger.warning(message, action, cls.__name__, name, near)
