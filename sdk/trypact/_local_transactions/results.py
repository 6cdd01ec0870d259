"""The ways in which a handler can return without a result that may be committed."""

from inspect import isasyncgen, isawaitable, iscoroutine, isgenerator

from trypact.errors import ParticipantError

ENDED_TRANSACTION = "ended its local transaction; its writes cannot be undone"
HID_DATABASE_ERROR = "hid a database error, which rolled back its local transaction"
NEVER_AWAITED = "that was never awaited, so its work is not done; add `await`"


def require_finished(result: object, subject: str) -> None:
    """Raise ParticipantError for a coroutine, future or generator that a handler has returned."""
    if result is None:
        return
    if isgenerator(result) or isasyncgen(result):
        raise ParticipantError(f"{subject} returned a generator, whose body has not run")
    if isawaitable(result):
        if iscoroutine(result):
            result.close()
        raise ParticipantError(f"{subject} returned a {type(result).__name__} {NEVER_AWAITED}")
