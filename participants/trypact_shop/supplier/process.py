"""The supplier participant as a process."""

from trypact_shop.runtime.service import Service, plain
from trypact_shop.runtime.storage import SqlStorage
from trypact_shop.supplier import actions, tables


def service() -> Service:
    """Return the process. It serves no queries."""
    return Service(
        actions.NAME,
        SqlStorage(tables.metadata),
        actions.participant,
        plain(lambda engine, server: None),
    )
