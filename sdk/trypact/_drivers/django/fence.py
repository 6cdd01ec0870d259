"""A fence in the database of a Django application, for handlers that use Django's ORM."""

from collections.abc import Callable

from django.db.backends.base.base import BaseDatabaseWrapper
from sqlalchemy import MetaData

from trypact._call import Ok, Refused
from trypact._concurrency.clock import now_us
from trypact._database.running_handler import in_users_thread
from trypact._drivers.django.database import DjangoDatabase
from trypact._enums import Operation
from trypact.errors import Refuse
from trypact.fence._sql.fence import SqlFence
from trypact.fence._sql.table import define_table


class DjangoFence(SqlFence[BaseDatabaseWrapper]):
    """A fence for a Django database, which makes handlers that use Django's ORM idempotent.

    Each handler runs in `transaction.atomic()` on the calling thread's connection. So the ORM,
    `select_for_update`, nested `atomic()` blocks and `transaction.on_commit` work as in a view.
    Handlers get the Django connection as their second argument; most ignore it. A handler's write
    to another database raises ParticipantError, because the fence could not roll it back.

    Supports PostgreSQL, MySQL, MariaDB and SQLite. Tests need Django's `TransactionTestCase`,
    because `TestCase` keeps a transaction open.

    The migrations of the `trypact.django` app create the table. `create_tables` is for
    programs without migrations, and for a table with another name.

    Args:
        using: a database alias from `DATABASES`.
        table: the name of the fence's table, optionally with its schema.
        shard_by: as for `fence_table`. Call `create_tables` to add its column.
        now: the clock; returns microseconds since 1970-01-01T00:00Z.

    Raises:
        ValueError: the database is not PostgreSQL, MySQL, MariaDB or SQLite.

    >>> warehouse_fence = DjangoFence()
    >>> warehouse_fence.create_tables()
    >>> warehouse = Participant("warehouse", fence=warehouse_fence)
    """

    runs_local_commits = True

    def __init__(
        self,
        using: str = "default",
        *,
        table: str = "trypact_fence",
        shard_by: str = "",
        now: Callable[[], int] = now_us,
    ) -> None:
        defined = define_table(MetaData(), table, shard_by=shard_by)
        super().__init__(DjangoDatabase(using), defined, now=now)

    def run_and_complete(
        self,
        xid: str,
        branch_id: str,
        operation: Operation | str,
        effect: Callable[[BaseDatabaseWrapper], Ok | Refuse],
        undo: Callable[[BaseDatabaseWrapper], object] | None = None,
        run_number: int | None = None,
    ) -> Ok | Refused:
        """Run an effect and complete a PENDING operation, on the calling thread's connection."""
        with in_users_thread():
            return super().run_and_complete(xid, branch_id, operation, effect, undo, run_number)
