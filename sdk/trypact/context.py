"""The current transaction, branch and operation, for logging.

`current()` returns the branch of a running handler, and the transaction of a running `execute` or
`transaction` block. It is a context variable: new tasks inherit it, threads need
`contextvars.copy_context`.

    logging.basicConfig(format="%(xid)s %(action)s %(operation)s %(message)s")
    logging.getLogger().handlers[0].addFilter(trypact.context.LogFilter())

    structlog.configure(processors=[trypact.context.add_context, ...])

The context is only for logging and error messages. It is never sent, and does not affect
transactions.

    >>> async with client.transaction("order", xid="order-18"):
    ...     print(context.current().xid)
    order-18
"""

import logging
from collections.abc import Iterator, MutableMapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple

from trypact.enums import Operation


class Context(NamedTuple):
    """A transaction, and in participants also the branch and operation of the current call.

    >>> reserving = Context("order-17", "reserve", "inventory.reserve", Operation.TRY)
    >>> f"{reserving.action} {reserving.operation} of {reserving.xid}"
    'inventory.reserve try of order-17'
    """

    # Empty in a batch handler, which has calls of many transactions.
    xid: str
    # Empty in the initiator and in a batch handler.
    branch_id: str = ""
    # "participant.verb"; empty in the initiator.
    action: str = ""
    # None in the initiator.
    operation: Operation | None = None


_current: ContextVar[Context | None] = ContextVar("trypact.context", default=None)


def current() -> Context | None:
    """Return the current context; None outside of handlers and transactions.

    >>> print(current())
    None
    >>> with bound(Context("order-17")):
    ...     current().xid
    'order-17'
    """
    return _current.get()


@contextmanager
def bound(context: Context) -> Iterator[None]:
    """Set the current context inside the block.

    >>> with bound(Context("order-17")):
    ...     with bound(Context("order-18")):
    ...         print(current().xid)
    ...     print(current().xid)
    order-18
    order-17
    """
    token = _current.set(context)
    try:
        yield
    finally:
        _current.reset(token)


class LogFilter(logging.Filter):
    """Adds `xid`, `branch_id`, `action` and `operation` to log records; empty outside of calls.

    Add it to a `logging` handler, not to a logger, so that it sees the records of all loggers. It
    drops no records and keeps existing attributes.

    >>> import logging
    >>> record = logging.makeLogRecord({"msg": "looking"})
    >>> with bound(Context("order-17")):
    ...     LogFilter().filter(record)
    True
    >>> logging.Formatter("%(xid)s: %(message)s").format(record)
    'order-17: looking'
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Add the attributes and return True."""
        for name, value in _fields().items():
            if not hasattr(record, name):
                setattr(record, name, value)
        return True


def add_context(
    logger: Any, method: str, event: MutableMapping[str, Any]
) -> MutableMapping[str, Any]:
    """Add the non-empty fields of the context to an event; a structlog processor.

    >>> with bound(Context("order-17")):
    ...     add_context(None, "info", {"event": "looking"})
    {'event': 'looking', 'xid': 'order-17'}
    """
    for name, value in _fields().items():
        if value:
            event.setdefault(name, value)
    return event


_NOTHING = Context("")


def _fields() -> dict[str, str]:
    return {name: str(value or "") for name, value in (current() or _NOTHING)._asdict().items()}
