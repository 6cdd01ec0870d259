"""Logging and tracing: the current transaction, and observers.

`current()` returns the branch of a running handler, and the transaction of a running `execute` or
`transaction` block. It is a context variable: new tasks inherit it, threads need
`contextvars.copy_context`.

    logging.basicConfig(format="%(xid)s %(action)s %(operation)s %(message)s")
    logging.getLogger().handlers[0].addFilter(trypact.instrumentation.LogFilter())

    structlog.configure(processors=[trypact.instrumentation.add_context, ...])

The context is only for logging and error messages. It is never sent, and does not affect
transactions.

    >>> async with client.transaction("order", xid="order-18", requires=[]):
    ...     print(instrumentation.current().xid)
    order-18

Observers wrap handlers and transactions, for example with the spans of `trypact.contrib.otel`.
"""

import logging
from collections.abc import Iterator, MutableMapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import Any, NamedTuple, Protocol, runtime_checkable

from trypact._call import Call
from trypact._enums import Operation
from trypact.v1 import initiator_pb2

__all__ = [
    "Context",
    "HandlerObserver",
    "LockWaitObserver",
    "LogFilter",
    "OverdueObserver",
    "TransactionObserver",
    "add_context",
    "current",
]


class Context(NamedTuple):
    """A transaction, and in participants also the branch and operation of the current call."""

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
    """Return the current context; None outside of handlers and transactions."""
    return _current.get()


def bound(context: Context) -> AbstractContextManager[object]:
    """Set the current context until the end of the `with` block that takes the result."""
    return _current.set(context)


class LogFilter(logging.Filter):
    """Adds `xid`, `branch_id`, `action` and `operation` to log records; empty outside of calls.

    Add it to a `logging` handler, not to a logger, so that it sees the records of all loggers. It
    drops no records and keeps existing attributes.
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
    """Add the non-empty fields of the context to an event; a structlog processor."""
    for name, value in _fields().items():
        if value:
            event.setdefault(name, value)
    return event


_NOTHING = Context("")


def _fields() -> dict[str, str]:
    return {name: str(value or "") for name, value in (current() or _NOTHING)._asdict().items()}


# ---------------------------------------------------------------- observers


class HandlerObserver(Protocol):
    """Wraps each handler call, for example in a tracing span.

    >>> from contextlib import contextmanager
    >>> class Printing:
    ...     @contextmanager
    ...     def handler_span(self, call):
    ...         print(call.action, call.operation)
    ...         yield
    >>> rows = fence.SqlAlchemyFence(engine)
    >>> rows.create_tables()
    >>> office = Participant("office", fence=rows, observer=Printing())
    >>> @office.message("review")
    ... def review(call, connection): ...
    >>> async with trypact.testing.Environment([office]) as env:
    ...     _ = await env.execute("loan", [message("office.review")])
    ...     _ = await env.run_until_idle()
    office.review deliver
    """

    def handler_span(self, call: Call[Any], /) -> AbstractContextManager[None]:
        """Return a context manager for one call. It is entered in the handler's thread or task.

        It must not suppress the handler's exceptions. For a batch handler, the context managers of
        all calls are nested.
        """
        ...


@runtime_checkable
class OverdueObserver(HandlerObserver, Protocol):
    """A `HandlerObserver` that is also notified of handlers that do not return in time."""

    def handler_overdue(self, call: Call[Any], /) -> None:
        """Record a call whose handler is still running after the call's timeout.

        It is called once for each such handler, on the event loop's thread. It must not block.
        """
        ...


@runtime_checkable
class LockWaitObserver(HandlerObserver, Protocol):
    """A `HandlerObserver` that is also notified of calls that did not get a database lock."""

    def lock_wait(self, action: str, operation: Operation, /) -> None:
        """Record a lock wait that ended with a timeout or a deadlock; the call is retried.

        It is called in the handler's thread or task, and must not block.
        """
        ...


def handler_context(
    calls: Sequence[Call[Any]], observer: HandlerObserver | None
) -> AbstractContextManager[object]:
    """Bind the logging context and the observer's spans for one call, or the calls of a batch."""
    first = calls[0]
    one = len(calls) == 1
    context = Context(
        first.xid if one else "", first.branch_id if one else "", first.action, first.operation
    )
    return bound(context) if observer is None else _observed(context, calls, observer)


@contextmanager
def _observed(
    context: Context, calls: Sequence[Call[Any]], observer: HandlerObserver
) -> Iterator[None]:
    with bound(context), ExitStack() as stack:
        for call in calls:
            stack.enter_context(observer.handler_span(call))
        yield


class TransactionObserver(Protocol):
    """Wraps each transaction in its initiator, for example in a tracing span.

    >>> from contextlib import contextmanager
    >>> class Printing:
    ...     @contextmanager
    ...     def transaction_span(self, name, xid):
    ...         print(name, xid)
    ...         yield ""  # no traceparent
    >>> async with Client("127.0.0.1:7000", observer=Printing()) as observed:
    ...     reserve = tcc("inventory.reserve", {"pieces": 1})
    ...     _ = await observed.execute("order", [reserve], xid="order-31")
    order order-31
    """

    def transaction_span(self, name: str, xid: str, /) -> AbstractContextManager[str]:
        """Return a context manager for one transaction.

        Its value is the W3C traceparent for the participants, or "". It must not suppress
        exceptions.
        """
        ...


@contextmanager
def transaction_span(
    observer: TransactionObserver | None, begin: initiator_pb2.Begin
) -> Iterator[None]:
    """Bind the logging context and the observer's span; set the traceparent if there is none."""
    with bound(Context(begin.xid)):
        if observer is None:
            yield
            return
        with observer.transaction_span(begin.name, begin.xid) as trace_parent:
            begin.trace_parent = begin.trace_parent or trace_parent
            yield
