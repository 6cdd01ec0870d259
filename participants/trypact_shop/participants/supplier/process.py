"""The supplier participant as a process."""

from trypact_shop.participants.supplier import actions, tables
from trypact_shop.runtime.persistence.storage import SqlStorage
from trypact_shop.runtime.process.service import Service, plain


def service() -> Service:
    """Return the process. It serves no queries."""
    return Service(actions.NAME, SqlStorage(tables.metadata), actions.participant, plain())
