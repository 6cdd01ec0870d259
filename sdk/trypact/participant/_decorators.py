"""Registers the handlers of an action: a class, or one function for each operation."""

import difflib
import inspect
from collections.abc import Callable, Mapping
from typing import Any, Protocol, TypeVar, overload

from trypact.enums import Kind, Operation
from trypact.participant._handlers import Handler, HandlerT, is_statement

# The method names of handler classes.
METHODS: Mapping[Kind, Mapping[Operation, str]] = {
    Kind.TCC: {
        Operation.TRY: "try_",
        Operation.CONFIRM: "confirm",
        Operation.CANCEL: "cancel",
    },
    Kind.SAGA: {Operation.TRY: "try_", Operation.CANCEL: "cancel"},
}
# The end of the error for a saga action without a Cancel.
NO_COMPENSATION = ", or compensation=False"


class SagaHandlers(Protocol):
    """The two operations of a saga action."""

    def try_(self, call: Any, connection: Any, /) -> Any:
        """Do the work, and return the branch's result."""
        ...

    def cancel(self, call: Any, connection: Any, /) -> Any:
        """Compensate the work. Called only after a Try that took effect."""
        ...


class TccHandlers(Protocol):
    """The three operations of a tcc action."""

    def try_(self, call: Any, connection: Any, /) -> Any:
        """Reserve, and return the branch's result."""
        ...

    def confirm(self, call: Any, connection: Any, /) -> Any:
        """Use the reservation."""
        ...

    def cancel(self, call: Any, connection: Any, /) -> Any:
        """Release the reservation. Called only after a Try that took effect."""
        ...


TccT = TypeVar("TccT", bound="TccHandlers | type[TccHandlers]")
SagaT = TypeVar("SagaT", bound="SagaHandlers | type[SagaHandlers]")

# Raises TypeError for an object that cannot be a handler.
CheckHandler = Callable[[Any], None]
# Registers a complete set of handlers.
Register = Callable[[Mapping[Operation, Handler]], None]


class SagaFunctions:
    """A saga action of two functions: its Try, and its Cancel, added with `cancel`.

        @orders.saga("ship")
        def ship(call: Call[Ship], connection: Connection) -> Shipped: ...

        @ship.cancel
        def take_back(call: Call[Ship], connection: Connection) -> None: ...

    Calling the object calls the Try.
    """

    kind = Kind.SAGA

    def __init__(self, action: str, try_: Handler, check: CheckHandler, register: Register) -> None:
        check(try_)
        self.action = action
        self._handlers: dict[Operation, Handler] = {Operation.TRY: try_}
        self._check = check
        self._register = register

    def __call__(self, call: Any, connection: Any, /) -> Any:
        """Call the Try handler."""
        return self._handlers[Operation.TRY](call, connection)

    @property
    def missing(self) -> str:
        """The operations without a function, for example "confirm, cancel"."""
        return ", ".join(each for each in METHODS[self.kind] if each not in self._handlers)

    def cancel(self, handler: HandlerT, /) -> HandlerT:
        """Add the Cancel handler. Raises ValueError if there is one."""
        return self._add(Operation.CANCEL, handler)

    def _add(self, operation: Operation, handler: HandlerT) -> HandlerT:
        if operation in self._handlers:
            raise ValueError(f"{self.action} already has a {operation}")
        self._check(handler)
        self._handlers[operation] = handler
        if not self.missing:
            self._register(self._handlers)
        return handler


class TccFunctions(SagaFunctions):
    """A tcc action of three functions: its Try, and the others, added with their decorators."""

    kind = Kind.TCC

    def confirm(self, handler: HandlerT, /) -> HandlerT:
        """Add the Confirm handler. Raises ValueError if there is one."""
        return self._add(Operation.CONFIRM, handler)


class TccDecorator(Protocol):
    """The type of the decorator that `Participant.tcc` returns."""

    @overload
    def __call__(self, target: TccT, /) -> TccT: ...
    @overload
    def __call__(self, target: Handler, /) -> TccFunctions: ...


class SagaDecorator(Protocol):
    """The type of the decorator that `Participant.saga` returns."""

    @overload
    def __call__(self, target: SagaT, /) -> SagaT: ...
    @overload
    def __call__(self, target: Handler, /) -> SagaFunctions: ...


_FUNCTIONS: Mapping[Kind, type[SagaFunctions]] = {
    functions.kind: functions for functions in (SagaFunctions, TccFunctions)
}


def register_handlers(
    action: str,
    kind: Kind,
    target: Any,
    check: CheckHandler,
    register: Register,
    *,
    compensation: bool = True,
) -> Any:
    """Register the decorated object, and return its replacement.

    Raises TypeError for a class that lacks a handler, and for an invalid handler.
    """
    is_function = inspect.isroutine(target) or is_statement(target)
    if kind not in METHODS:
        handlers: Mapping[Operation, Handler] = {Operation.DELIVER: target}
    elif not compensation:
        if getattr(target, "cancel", None) is not None:
            raise TypeError(
                f"{action}: has a cancel, which would never be called; allowed: no cancel, or no "
                "compensation=False"
            )
        names = {Operation.TRY: "try_"}
        handlers = {Operation.TRY: target} if is_function else _methods(action, names, target)
    elif is_function:
        return _FUNCTIONS[kind](action, target, check, register)
    else:
        handlers = _methods(action, METHODS[kind], target)
    for handler in handlers.values():
        check(handler)
    register(handlers)
    return target


def _methods(action: str, names: Mapping[Operation, str], target: Any) -> dict[Operation, Handler]:
    """Return the handlers of an object, or of a class, which is instantiated once."""
    instance = _instantiate(action, target) if isinstance(target, type) else target
    missing = [name for name in names.values() if getattr(instance, name, None) is None]
    if missing:
        hint = NO_COMPENSATION if names is METHODS[Kind.SAGA] and missing == ["cancel"] else ""
        raise TypeError(
            f"{action}: {type(instance).__name__} has no {', '.join(missing)}; allowed: a class "
            f"with {', '.join(names.values())}, or a function for each{hint}"
        )
    _reject_similar_names(action, instance)
    return {operation: getattr(instance, name) for operation, name in names.items()}


def _instantiate(action: str, handlers: type) -> Any:
    try:
        inspect.signature(handlers).bind()
    except TypeError:
        raise TypeError(
            f"{action}: {handlers.__name__} takes {inspect.signature(handlers)}; allowed: a class "
            f"without arguments, or an instance, as in p.tcc(...)({handlers.__name__}(...))"
        ) from None
    return handlers()


def _reject_similar_names(action: str, instance: Any) -> None:
    """Raise TypeError for a method whose name is probably a misspelt handler name.

    The handler names of another kind are allowed: one class may serve an action as tcc and as saga.
    """
    known = list(METHODS[Kind.TCC].values())
    for name in vars(type(instance)):
        near = difflib.get_close_matches(name, known, 1, 0.8)
        if near and name not in known and abs(len(name) - len(near[0])) <= 1:
            raise TypeError(
                f"{action}: {type(instance).__name__} has a {name}, which would never be called; "
                f"allowed: {near[0]}, or a less similar name"
            )
