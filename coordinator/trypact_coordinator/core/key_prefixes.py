"""Derives the prefix of the idempotency keys that an external step gives to another system.

The xid and the branch id alone are the same in staging, in CI and in a second shop, which may use
one account at a payment provider. The journal's salt separates these installations, and the payload
separates the orders that get one number after a restore. The fence's id would not do, because it
changes exactly when the intents are lost, so that the next poll would charge a card again.

The derivation must never change, because a fence that has lost an intent depends on it.
"""

import hashlib
from collections.abc import Callable
from typing import Any

# Providers accept as few as 45 characters in a key, and only the keys of one xid must differ.
_HEX_DIGITS = 10


def no_key_prefix(payload: bytes) -> str:
    """Return the empty prefix, which a journal without a salt uses."""
    return ""


class KeyPrefixes:
    """The prefixes of one journal. They are empty until it has a salt."""

    _new_digest: Callable[[], Any] | None = None

    def use_salt(self, salt: str) -> None:
        """Derive the prefixes from an `Installation.key_salt`, which may be empty."""
        self._new_digest = hashlib.sha256(salt.encode()).copy if salt else None

    def of(self, payload: bytes) -> str:
        """Return the prefix for a branch's payload, which it does not reveal."""
        if self._new_digest is None:
            return ""
        digest = self._new_digest()
        digest.update(payload)
        return f"{digest.hexdigest()[:_HEX_DIGITS]}/"
