"""The loggers of the coordinator's modules.

A server logs through structlog. In an application's process, the coordinator logs through `logging`
instead, because structlog's configuration is global and belongs to the application.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import structlog

_standard = logging.getLogger("trypact.coordinator")
# One element for each open block of `through_logging`.
_blocks: list[None] = []


class Logger:
    """Logs an event with its fields. The field `exc_info` adds a traceback."""

    def __init__(self, name: str) -> None:
        self._structured = structlog.get_logger(name)  # noqa: TID251

    def info(self, event: str, /, **fields: Any) -> None:
        """Log a usual event."""
        self._log(logging.INFO, event, fields)

    def warning(self, event: str, /, **fields: Any) -> None:
        """Log a problem that may need an operator."""
        self._log(logging.WARNING, event, fields)

    def error(self, event: str, /, **fields: Any) -> None:
        """Log a problem that needs an operator."""
        self._log(logging.ERROR, event, fields)

    def exception(self, event: str, /, **fields: Any) -> None:
        """Log an error with the exception that is being handled."""
        self._log(logging.ERROR, event, {**fields, "exc_info": True})

    def critical(self, event: str, /, **fields: Any) -> None:
        """Log a problem that stops the coordinator, or endangers its transactions."""
        self._log(logging.CRITICAL, event, fields)

    def _log(self, level: int, event: str, fields: dict[str, Any]) -> None:
        if not _blocks:
            self._structured.log(level, event, **fields)
            return
        exc_info = fields.pop("exc_info", None)
        # `repr` escapes line breaks, with which the text of a participant could forge a record.
        details = "".join(f" {key}={value!r}" for key, value in fields.items())
        _standard.log(level, "%s%s", event, details, exc_info=exc_info)


@contextmanager
def through_logging() -> Iterator[None]:
    """Send the events of all threads to the logger `trypact.coordinator` during the block."""
    _blocks.append(None)
    try:
        yield
    finally:
        _blocks.pop()
