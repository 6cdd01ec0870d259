"""The inbox: idempotent consumers for messages that a broker may deliver more than once.

`Inbox` keeps a row for each message, written with its effects. `Consumer` calls a handler for each
new message. Participants do not need an inbox: their fence detects duplicates.

Needs the extra `sqlalchemy`. Modules are imported on first use, which keeps
`import trypact` fast.
"""

from typing import TYPE_CHECKING

from trypact._shared.optional_imports import lazy_exports
from trypact.outbox._subscription import Delivery

if TYPE_CHECKING:
    from trypact.inbox._consumer import Consumer
    from trypact.inbox._inbox import Count, Entry, Inbox
    from trypact.inbox._tables import State, inbox_table

__all__ = ["Consumer", "Count", "Delivery", "Entry", "Inbox", "State", "inbox_table"]

__getattr__ = lazy_exports(
    __name__,
    {
        "_consumer": ["Consumer"],
        "_inbox": ["Count", "Entry", "Inbox"],
        "_tables": ["State", "inbox_table"],
    },
)
