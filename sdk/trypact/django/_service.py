"""The clients and the participants that the setting `TRYPACT` declares."""

from collections.abc import Mapping
from functools import cache
from typing import Any

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.functional import SimpleLazyObject
from django.utils.module_loading import import_string

from trypact._client.async_client import Client
from trypact._client.sync_client import SyncClient
from trypact._web.service import Service
from trypact.errors import InvalidRequest

_KEYS = (
    "PARTICIPANTS",
    "COORDINATOR",
    "JOURNAL",
    "OUTBOX",
    "LISTEN",
    "ADVERTISE",
    "SERVE",
    "REQUEST_TIMEOUT",
    "OBSERVER",
)
# The settings with dotted paths, which are imported once the models are loaded.
_DECLARED = ("PARTICIPANTS", "OUTBOX")


@cache
def service() -> Service:
    """Return the service of this project. Raises ImproperlyConfigured."""
    arguments = {key.lower(): value for key, value in _setting().items() if key not in _DECLARED}
    if observer := arguments.get("observer"):
        arguments["observer"] = _import("OBSERVER", observer)()
    try:
        return Service(**arguments)
    except InvalidRequest as error:
        raise ImproperlyConfigured(f"the TRYPACT setting is invalid: {error}") from None


client: SyncClient = SimpleLazyObject(lambda: service().sync_client)
"""The client for sync views, commands and tasks."""

async_client: Client = SimpleLazyObject(lambda: service().async_client)
"""The client for async views."""


def import_participants() -> None:
    """Declare the participants, once the models are loaded. Raises ImproperlyConfigured."""
    paths = _setting().get("PARTICIPANTS", ())
    if not isinstance(paths, list | tuple):
        raise ImproperlyConfigured(f"TRYPACT['PARTICIPANTS'] must be a list, got {paths!r}")
    participants = [_import("PARTICIPANTS", path) for path in paths]
    outbox = _import("OUTBOX", path) if (path := _setting().get("OUTBOX")) else None
    try:
        service().declare(participants, outbox)
    except InvalidRequest as error:
        raise ImproperlyConfigured(f"the TRYPACT setting is invalid: {error}") from None


def _setting() -> Mapping[str, Any]:
    setting = getattr(settings, "TRYPACT", {})
    if not isinstance(setting, Mapping):
        raise ImproperlyConfigured(f"TRYPACT must be a dictionary, got {setting!r}")
    for key in setting:
        if key not in _KEYS:
            raise ImproperlyConfigured(
                f"TRYPACT has the unknown key {key!r}; the valid keys are {', '.join(_KEYS)}"
            )
    return setting


def _import(key: str, path: object) -> Any:
    if not isinstance(path, str):
        raise ImproperlyConfigured(
            f"TRYPACT[{key!r}] must name objects by dotted path, got {path!r}"
        )
    return import_string(path)
