"""Call keys and signing secrets, with which a participant recognises calls of its coordinator.

Both are stored in `Instance.call_keys`, the newest last. A rotation keeps the earlier values,
because the coordinators and the participant do not change to the new value at the same time.
"""

import base64
import secrets

from msgspec.structs import replace
from trypact._shared.protocol import limits
from trypact._shared.protocol.signatures import SECRET_PREFIX

from trypact_coordinator.core.policy import MILLISECOND
from trypact_coordinator.ports import Instance

# The time in which calls are still signed with a secret that a registration has replaced.
SECRET_OVERLAP_MS = 24 * 3600 * 1000


def new_call_key() -> str:
    """Return a random key."""
    return secrets.token_urlsafe(32)


def new_signing_secret() -> str:
    """Return a random secret in the form of Standard Webhooks."""
    return SECRET_PREFIX + base64.b64encode(secrets.token_bytes(32)).decode()


def keys_in_use(instance: Instance, now: int) -> tuple[str, ...]:
    """Return the keys that a call to an instance carries, or that sign it."""
    is_rotated = instance.is_fixed_url and now >= instance.previous_key_until
    return instance.call_keys[-1:] if is_rotated else instance.call_keys


def accepted_key(instance: Instance, now: int) -> str:
    """Return the key that a process must require: a new key once all coordinators send it."""
    if not instance.call_keys:
        return ""
    is_changing = now < instance.previous_key_until
    return instance.call_keys[-2:][0] if is_changing else instance.call_keys[-1]


def with_key(
    instance: Instance, key: str, previous: Instance | None, now: int, overlap_ms: int
) -> Instance:
    """Return an instance with its current key, and with the keys of its previous row."""
    if previous is None:
        return replace(instance, call_keys=(key,))
    keys, until = previous.call_keys, previous.previous_key_until
    if keys[-1:] != (key,):
        keys = (*keys[-limits.EARLIER_CALL_KEYS_MAX :], key)
        until = now + overlap_ms * MILLISECOND
    return replace(instance, call_keys=keys, previous_key_until=until)


def with_secret(
    instance: Instance, secret: str, previous: Instance | None, now: int, overlap_ms: int
) -> Instance:
    """Return an instance with a signing secret, and with the secrets of its previous row."""
    if previous is None:
        return replace(instance, call_keys=(secret,))
    keys, until = previous.call_keys, previous.previous_key_until
    if keys[-1] != secret:
        earlier = [key for key in keys_in_use(previous, now) if key != secret]
        keys = (*earlier[-limits.EARLIER_CALL_KEYS_MAX :], secret)
        until = now + overlap_ms * MILLISECOND
    return replace(instance, call_keys=keys, previous_key_until=until)
