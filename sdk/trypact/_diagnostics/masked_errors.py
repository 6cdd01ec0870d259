"""Prepares exceptions for logs and spans, so that these show no secret field of a payload."""

import os
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from traceback import format_exception_only

from trypact._shared.protocol.masking import Secrets, parse_keys

# The attribute of an exception that has the secrets of the handler that raised it.
_SECRETS = "_trypact_secrets"


def secrets_in(data: Iterable[bytes], error: BaseException | None = None) -> Secrets:
    """Return the secrets in some payloads and results, and those attached to an exception."""
    secrets = Secrets(data, parse_keys(os.environ.get("TRYPACT_REDACT_KEYS", "")))
    for each in _chain(error):
        if attached := vars(each).get(_SECRETS):
            secrets.values |= attached.values
    return secrets


def attach_secrets(error: BaseException, data: Iterable[bytes]) -> None:
    """Make `secrets_in` find the secrets of a handler, where only its exception is known."""
    vars(error)[_SECRETS] = secrets_in(data)


def masked(error: BaseException, data: Iterable[bytes] = ()) -> BaseException:
    """Return an exception for a log or a span: the same one, unless it shows a secret.

    Otherwise it is a stand-in with the traceback of the exception and a subclass of the same name,
    by which error trackers group it. Its message, notes and causes are masked.
    """
    secrets = secrets_in(data, error)
    chain = _chain(error)
    if all(secrets.mask(text) == text for each in chain for text in _texts(each)):
        return error
    stand_ins: dict[int, BaseException] = {}

    def stand_in(original: BaseException) -> BaseException:
        if id(original) not in stand_ins:
            members = list(map(stand_in, _members(original)))
            stand_ins[id(original)] = _copy(original, secrets, members)
        return stand_ins[id(original)]

    for each in chain:
        copy = stand_in(each)
        copy.__cause__ = None if each.__cause__ is None else stand_in(each.__cause__)
        copy.__context__ = None if each.__context__ is None else stand_in(each.__context__)
        copy.__suppress_context__ = each.__suppress_context__
    return stand_in(error)


def _chain(error: BaseException | None) -> list[BaseException]:
    """Return an exception and all others that its traceback could show, each of them once."""
    found: dict[int, BaseException] = {}
    pending = [error]
    while pending:
        each = pending.pop()
        if each is not None and id(each) not in found:
            found[id(each)] = each
            pending += [each.__cause__, each.__context__, *_members(each)]
    return list(found.values())


def _members(error: BaseException) -> tuple[BaseException, ...]:
    return error.exceptions if isinstance(error, BaseExceptionGroup) else ()


def _texts(error: BaseException) -> list[str]:
    """Return the message, the representation and the notes of an exception."""
    texts = ["", "", *map(str, getattr(error, "__notes__", ()))]
    # A text is skipped if the application's `__str__` fails.
    with suppress(Exception):
        texts[:2] = str(error), repr(error)
    return texts


def _copy(error: BaseException, secrets: Secrets, members: list[BaseException]) -> BaseException:
    message, _, *notes = map(secrets.mask, _texts(error))
    kind: type = type(error)
    copy: BaseException
    if members:
        copy = BaseExceptionGroup(message.rpartition(" (")[0], members)
    else:
        try:
            subclass = _same_name(kind, kind)
            copy = subclass.__new__(subclass)
            format_exception_only(copy)
        except Exception:
            # The class cannot be copied if it is final, as pydantic's ValidationError, or needs its
            # constructor.
            copy = _same_name(kind, Exception)()
        copy.args = (message,)
    for note in notes:
        copy.add_note(note)
    return copy.with_traceback(error.__traceback__)


@lru_cache(maxsize=256)
def _same_name(original: type, base: type) -> type[BaseException]:
    """Return a class with the name of the original, whose instances show only their argument."""
    namespace = {
        "__module__": original.__module__,
        "__qualname__": original.__qualname__,
        "__str__": BaseException.__str__,
        "__repr__": BaseException.__repr__,
    }
    return type(original.__name__, (base,), namespace)
