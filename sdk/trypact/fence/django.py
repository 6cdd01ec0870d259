"""A fence in the database of a Django application, for handlers that use Django's ORM."""

from collections.abc import Callable

from sqlalchemy import MetaData

from trypact._local_transactions.django import DjangoDatabase
from trypact.clock import now_us
from trypact.fence.sql import SqlFence
from trypact.fence.table import fence_table


class DjangoFence(SqlFence):
    """A fence in a database of Django's settings.

    Each handler runs in `transaction.atomic()` on the calling thread's connection. So the ORM,
    `select_for_update`, nested `atomic()` blocks and `transaction.on_commit` work as in a view.
    Handlers get the Django connection as their second argument; most ignore it. A handler's write
    to another database raises ParticipantError, because the fence could not roll it back.

    Supports PostgreSQL, MySQL, MariaDB and SQLite. Tests need Django's `TransactionTestCase`,
    because `TestCase` keeps a transaction open.

    Args:
        using: an alias of `DATABASES`.
        table: the name of the fence's table.
        now: microseconds since 1970-01-01T00:00Z.

        >>> warehouse_fence = DjangoFence()
        >>> warehouse_fence.create_tables()
        >>> warehouse = Participant("warehouse", fence=warehouse_fence)
    """

    def __init__(
        self,
        using: str = "default",
        *,
        table: str = "trypact_fence",
        now: Callable[[], int] = now_us,
    ) -> None:
        super().__init__(DjangoDatabase(using), fence_table(MetaData(), table), now=now)
