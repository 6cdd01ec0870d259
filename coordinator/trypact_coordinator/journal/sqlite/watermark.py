"""Keeps the number of a durable batch in the lock file, which a restore does not replace.

A journal that ends before that batch has lost history, even if no participant reports it. The
number is not flushed and may lag, so it can miss a loss, but never shows a false one.
"""

import hashlib
import os
import sqlite3
import struct
from contextlib import suppress
from time import monotonic

from trypact_coordinator.journal.sqlite.connection import OWNER_BYTES, SQL

# The hash of the journal's incarnation, and the number of the batch. The incarnation is hashed
# because it is a secret key.
_FORMAT = struct.Struct("!32sQ")
# A busy coordinator stores the number this often, for the case that it is killed.
_INTERVAL_S = 1.0


class Watermark:
    """The highest batch that the journal at a path is known to have had.

    Args:
        lock: the descriptor of the lock file.
        writer: the journal's connection.
    """

    def __init__(self, lock: int, writer: sqlite3.Connection) -> None:
        self._lock = lock
        self._writer = writer
        self._due_at = 0.0

    def find_loss(self) -> str:
        """Return the description of a loss, or "". Raises sqlite3.Error."""
        incarnation, batch = self._position()
        if batch >= (known := self._stored_batch(incarnation)):
            return ""
        return (
            f"the journal has lost history: batch {known} was durable, and it now ends with batch "
            f"{batch}; was it restored from a backup?"
        )

    def advance(self) -> None:
        """Store the journal's last batch. An error is ignored, because it only causes a lag."""
        self._due_at = monotonic() + _INTERVAL_S
        with suppress(OSError, sqlite3.Error):
            incarnation, batch = self._position()
            if batch > self._stored_batch(incarnation):
                os.pwrite(self._lock, _FORMAT.pack(incarnation, batch), OWNER_BYTES)

    def advance_if_due(self) -> None:
        """Call `advance` unless it has run recently."""
        if monotonic() >= self._due_at:
            self.advance()

    def _position(self) -> tuple[bytes, int]:
        _, _, incarnation, batch, *_ = self._writer.execute(SQL["read_term"]).fetchone()
        return hashlib.sha256(incarnation.encode()).digest(), batch

    def _stored_batch(self, incarnation: bytes) -> int:
        """Return the batch number in the lock file; 0 if it has none for this incarnation."""
        stored = os.pread(self._lock, _FORMAT.size, OWNER_BYTES)
        is_own = len(stored) == _FORMAT.size and stored.startswith(incarnation)
        return int(_FORMAT.unpack(stored)[1]) if is_own else 0
