"""Drops the log records that participants repeat for every attempt of a failing call."""

import contextlib
import logging
from collections import Counter
from collections.abc import Iterator

# Repetitions of a record that the log shows before it omits further ones.
REPEATS_SHOWN = 3
_LOGGERS = ("trypact.participant", "trypact.fence")


@contextlib.contextmanager
def folded_log() -> Iterator[None]:
    """Log only the first few records that differ in nothing but numbers, such as the attempt."""
    seen: Counter[tuple[str, ...]] = Counter()

    def keep(record: logging.LogRecord) -> bool:
        values = [value for value in record.args or () if not isinstance(value, int | float)]
        key = tuple(map(str, (record.msg, *values)))
        seen[key] += 1
        if seen[key] == REPEATS_SHOWN:
            record.msg = f"{record.msg} (further occurrences are not logged)"
        return seen[key] <= REPEATS_SHOWN

    with contextlib.ExitStack() as stack:
        for logger in map(logging.getLogger, _LOGGERS):
            logger.addFilter(keep)
            stack.callback(logger.removeFilter, keep)
        yield
