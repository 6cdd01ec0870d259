"""Checks the signature of the function of `execute(store=...)`.

A view usually defines that function anew for each request. Inspecting it every time would cost
about a fifteenth of the request's CPU time, so the result is kept with the function's code.
"""

from annotationlib import Format, ForwardRef, get_annotations
from collections.abc import Callable
from types import CodeType, FunctionType
from typing import NamedTuple
from weakref import WeakKeyDictionary

from trypact._participant.handlers.sessions import AnnotatedHandle, annotated_handle
from trypact._participant.handlers.signatures import (
    handler_name,
    is_async_def,
    return_type,
    signature_of,
)
from trypact.errors import InvalidRequest
from trypact.fence._fence import Fence
from trypact.payload._encoding import require_decodable

_RULE = "store must be a function that takes (tx, session) and writes your rows"


class StoreSignature(NamedTuple):
    """What a function takes and returns."""

    handle: AnnotatedHandle
    # The type to which its stored result is decoded.
    value_type: object


class StoreSignatures:
    """The checked functions of one participant. Thread-safe.

    Args:
        fence: stands for all fences of that participant.
    """

    def __init__(self, fence: Fence) -> None:
        self._fence = fence
        self._known: WeakKeyDictionary[CodeType, tuple[object, StoreSignature]] = (
            WeakKeyDictionary()
        )

    def check(self, function: object) -> StoreSignature:
        """Return the signature of the argument `store`. Raises InvalidRequest."""
        if not callable(function):
            raise InvalidRequest(f"{_RULE}, got a {type(function).__name__}")
        # A function with attributes is not cached, because `__wrapped__` and others change its
        # signature.
        if not isinstance(function, FunctionType) or vars(function):
            return self._inspect(function)
        # Functions with the same code can still differ in their globals, annotations and defaults.
        variant = (
            id(function.__globals__),
            _annotations(function),
            len(function.__defaults__ or ()),
            list(function.__kwdefaults__ or ()),
        )
        known = self._known.get(function.__code__)
        if known is None or known[0] != variant:
            known = self._known[function.__code__] = variant, self._inspect(function)
        return known[1]

    def _inspect(self, function: Callable[..., object]) -> StoreSignature:
        fence, name = self._fence, handler_name(function)
        try:
            # A decorator may add arguments, so only the outermost signature counts.
            signature_of(function, follow_wrapped=False).bind(None, None)
        except TypeError, ValueError:
            raise InvalidRequest(f"{_RULE}, but {name} takes different arguments") from None
        if is_async_def(function) and not fence.is_async:
            raise InvalidRequest(
                f"the store function {name} is async, but its {type(fence).__name__} is not; use a "
                "plain function, or an AsyncSqlAlchemyFence"
            )
        value_type = _value_type(function)
        try:
            handle = annotated_handle("store", function, 1, is_async=fence.is_async)
        except TypeError as error:
            raise InvalidRequest(str(error)) from None
        return StoreSignature(handle, value_type)


def _annotations(function: FunctionType) -> dict[str, object]:
    # A ForwardRef becomes text, because it is equal only to those of the same function.
    return {
        name: each.evaluate(format=Format.STRING) if isinstance(each, ForwardRef) else each
        for name, each in get_annotations(function, format=Format.FORWARDREF).items()
    }


def _value_type(function: Callable[..., object]) -> object:
    """Return the type to which the stored result of a function is decoded."""
    try:
        value_type = return_type(function)
        require_decodable(value_type)
    except (NameError, TypeError) as error:
        raise InvalidRequest(
            f"the result of the store function {handler_name(function)} is stored as JSON, and "
            f"cannot be decoded to its return annotation: {error}"
        ) from None
    return value_type
